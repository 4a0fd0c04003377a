"""Real Podman runs a signed image, and cannot run an unsigned one, whatever its media types."""

from __future__ import annotations

import io
import re
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.clients.workspace import Workspace
from tests.support.nodes import running_node
from tests.support.oci_client import push_blob
from tests.support.security.disguises import (
    ambiguous_manifests,
    config_of,
    disguises,
    labeled,
    replayed_attestation,
)
from tests.support.security.images import referrer
from tests.support.security.remote import enforce, final_refusal, push
from tests.support.security.signing import SigningKey
from tests.support.security.soci import SOCI_V2, ZTOC

pytestmark = pytest.mark.slow

TAR = "application/vnd.oci.image.layer.v1.tar"
# With these options, Podman works inside another container, and leaves no mount behind if it is killed.
OPTIONS = ("--network=none", "--ipc=none", "--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024")


def echo_archive() -> bytes:
    """Return a tar archive of this machine's `echo` and its libraries."""
    libraries = subprocess.run(["ldd", "/bin/echo"], capture_output=True, text=True, check=True).stdout
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", dereference=True) as archive:
        for path in ("/bin/echo", *re.findall(r"/\S+", libraries)):
            archive.add(path)
    return buffer.getvalue()


def run(workspace: Workspace, repository: str, reference: str) -> str:
    """Return "ran" if Podman runs the image, or else its error."""
    image = f"{workspace.registry}/{repository}{'@' if ':' in reference else ':'}{reference}"
    options = ("--rm", "--quiet", "--pull=always", *OPTIONS)
    result = workspace.run_unchecked("podman", "--runtime=runc", "run", *options, image, "/bin/echo", "ran")
    return result.stdout.strip() or result.stderr


@pytest.mark.timeout(400)
def test_podman_runs_only_signed_images(tmp_path: Path) -> None:
    key = SigningKey()
    archive = echo_archive()
    signed = labeled(config_of(archive, author="signed"), [archive], TAR)
    unsigned = labeled(config_of(archive, author="unsigned"), [archive], TAR)
    with running_node(tmp_path / "node", gateways=1) as node, node.client() as client:
        workspace = Workspace(tmp_path / "home", node.address)
        enforce(node, "prod", require_signature={"public_keys": [key.public_pem]})

        # Podman runs a signed image, and a relabeled one if no policy applies.
        push(client, "prod/app", signed, "signed")
        push(client, "prod/app", referrer(signed, key.bundle_signature(signed.digest)))
        push(client, "open/app", labeled(config_of(archive), [archive]), "relabeled")
        assert final_refusal(client, "prod/app", "signed") == ""
        assert run(workspace, "open/app", "relabeled") == "ran"
        assert run(workspace, "prod/app", "signed") == "ran"

        for manifest in replayed_attestation(key, unsigned):
            push(client, "prod/app", manifest)
        for name, image in [("replayed attestation", unsigned), *disguises(archive, signed)]:
            reference = image.tag or "unsigned"
            push(client, "prod/app", image, reference)
            final_refusal(client, "prod/app", reference)  # A refusal that is still pending would prove nothing.
            assert "is blocked by AdmissionPolicy" in run(workspace, "prod/app", reference), name

        for name, image in ambiguous_manifests(archive):
            for blob in image.blobs:
                push_blob(client, blob, "prod/app")
            headers = {"content-type": image.media_type}
            response = client.put("/v2/prod/app/manifests/ambiguous", content=image.manifest, headers=headers)
            assert response.status_code == 400, name
        assert "manifest unknown" in run(workspace, "prod/app", "ambiguous")

        assert run(workspace, "prod/app", "signed") == "ran"
        assert not node.errors_logged()


def test_podman_cannot_run_what_counts_as_a_soci_index(tmp_path: Path) -> None:
    """Such a manifest is not scanned, and any writer can put an archive where its tables of files belong."""
    archive = echo_archive()
    with running_node(tmp_path / "node", gateways=1) as node, node.client() as client:
        workspace = Workspace(tmp_path / "home", node.address)
        push(client, "open/app", labeled(config_of(archive), [archive], TAR), "image")
        push(client, "open/app", labeled(b"{}", [archive], ZTOC, SOCI_V2), "soci")
        assert run(workspace, "open/app", "image") == "ran"
        assert "unsupported image-specific operation on artifact" in run(workspace, "open/app", "soci")
