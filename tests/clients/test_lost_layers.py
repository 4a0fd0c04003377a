"""Pushing an image again repairs a lost layer, through a region other than the one that lost it."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.harness.images import digest_of
from tests.clients.layouts import Layout, only_digest
from tests.clients.workspace import Workspace
from tests.support.regions import AP, EU, US, isolated_regions

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def test_second_push_repairs_a_lost_layer(tmp_path: Path, subtests: pytest.Subtests) -> None:
    workspace = Workspace(tmp_path / "home", "127.0.0.1:1")
    skopeo = ("skopeo", "copy", "--all", "--src-tls-verify=false", "--dest-tls-verify=false")
    with isolated_regions(tmp_path / "regions") as regions:
        for client in ("skopeo", "crane", "oras"):
            images = Layout(tmp_path / client)
            digest = images.tag("it", images.add_index(seed=client))
            source = f"{images.directory}:it"
            eu, us, ap = (f"{regions.nodes[region].address}/team/{client}:v1" for region in (EU, US, AP))
            pushes = {
                "skopeo": (*skopeo, f"oci:{source}", f"docker://{us}"),
                "crane": ("crane", "push", "--insecure", str(images.directory), us),
                "oras": ("oras", "cp", "--from-oci-layout", "--to-plain-http", source, us),
            }

            with subtests.test(client):
                workspace.run(*skopeo, f"oci:{source}", f"docker://{eu}")
                layer = digest_of(max(images.tree(digest).values(), key=len))
                [file] = (regions.nodes[EU].data_dir / "blobs").rglob(f"*{layer[-32:]}")
                file.unlink()
                assert regions.clients[AP].get(f"/v2/team/{client}/blobs/{layer}").status_code == 503

                workspace.run(*pushes[client])
                workspace.run(*skopeo, f"docker://{ap}", f"oci:{tmp_path / f'pulled-{client}'}:it")
                assert only_digest(tmp_path / f"pulled-{client}") == digest
