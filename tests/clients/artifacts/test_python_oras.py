"""Runs the ORAS Python library against a single node and against three regions."""

import sys
from pathlib import Path

import pytest

from tests.clients.inspection import RegistryInspector
from tests.clients.workspace import Workspace
from tests.support.content import noise

pytestmark = pytest.mark.slow

# The library runs in a separate process, because it reads credentials from the current home directory.
PROGRAM = """
import os, sys
from oras.client import OrasClient
from oras.oci import Subject

registry, action, target, *arguments = sys.argv[1:]
certificate = os.environ.get("SSL_CERT_FILE")
client = OrasClient(hostname=registry, insecure=not certificate, tls_verify=certificate or True)
client.auth.load_configs(client.get_container(target))
if action == "push":
    client.push(target=target, files=arguments, manifest_annotations={"made": "by python"}, quiet=True)
elif action == "push-chunked":
    client.push(target=target, files=arguments, do_chunked=True, chunk_size=400_000, quiet=True)
elif action == "attach":
    subject = Subject.from_manifest(client.get_manifest(arguments[0]))
    client.push(target=target, files=arguments[1:], subject=subject, quiet=True)
elif action == "pull":
    for path in client.pull(target=target, outdir=arguments[0]):
        print(path)
elif action == "tags":
    print("\\n".join(client.get_tags(target)))
elif action == "delete":
    print("\\n".join(client.delete_tags(target, arguments)))
"""


class PythonOrasClient:
    def __init__(self, workspace: Workspace) -> None:
        self.workspace = workspace

    def __call__(self, action: str, target: str, *arguments: str) -> str:
        return self.workspace.run(sys.executable, "-c", PROGRAM, self.workspace.registry, action, target, *arguments)


@pytest.fixture
def client(workspace: Workspace) -> PythonOrasClient:
    (workspace.directory / "data.bin").write_bytes(noise(1_500_000, "python"))
    (workspace.directory / "notes.txt").write_text("notes\n")
    return PythonOrasClient(workspace)


@pytest.fixture
def target(registry: str, repository: str) -> str:
    return f"{registry}/{repository}"


def test_push_and_pull(client: PythonOrasClient, inspector: RegistryInspector, repository: str, target: str) -> None:
    client("push", f"{target}:v1", "data.bin:application/octet-stream", "notes.txt:text/plain")
    manifest = inspector.request("GET", f"{repository}/manifests/v1").json()
    assert manifest["annotations"] == {"made": "by python"}
    assert [layer["mediaType"] for layer in manifest["layers"]] == ["application/octet-stream", "text/plain"]
    inspector.tree(repository, "v1")

    output_dir = Path(client.workspace.directory, "back")
    assert len(client("pull", f"{target}:v1", str(output_dir)).splitlines()) == 2
    assert (output_dir / "data.bin").read_bytes() == noise(1_500_000, "python")


def test_push_with_a_subject(
    client: PythonOrasClient, inspector: RegistryInspector, repository: str, target: str
) -> None:
    client("push", f"{target}:v1", "data.bin:application/octet-stream")
    client("attach", f"{target}:notes", f"{target}:v1", "notes.txt:text/plain")
    referrers = inspector.request("GET", f"{repository}/referrers/{inspector.digest(repository, 'v1')}").json()
    assert [referrer["digest"] for referrer in referrers["manifests"]] == [inspector.digest(repository, "notes")]


def test_chunked_push(client: PythonOrasClient, inspector: RegistryInspector, repository: str, target: str) -> None:
    client("push-chunked", f"{target}:v1", "data.bin:application/octet-stream")
    assert noise(1_500_000, "python") in inspector.tree(repository, "v1").values()


def test_tags_and_delete(client: PythonOrasClient, inspector: RegistryInspector, repository: str, target: str) -> None:
    client("push", f"{target}:v1", "notes.txt:text/plain")
    client("push", f"{target}:v2", "data.bin:application/octet-stream")
    assert client("tags", target).splitlines() == ["v1", "v2"]
    assert client("delete", target, "v1") == "v1"
    assert inspector.tags(repository) == ["v2"]
