"""A responder stops an image that containerd has pulled in two regions, starting from only its digest."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.access import RBAC, create_robot, create_user
from chaos.harness.node import NodeProcess
from tests.clients.containerd import running_containerd
from tests.clients.layouts import Layout
from tests.clients.workspace import Workspace
from tests.support import cli
from tests.support.nodes import blobs_at, running_cluster
from tests.support.security.images import image_of
from tests.support.security.remote import push
from tests.support.waiting import eventually

MEMBERS = ("eu-1", "us-1", "ap-1")
IMAGE = "team/app:stable"
REASON = "Leaks a key, see INC-42"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[NodeProcess]]:
    settings = dict.fromkeys(MEMBERS, RBAC)
    with running_cluster(tmp_path / "cluster", *MEMBERS, gateways=1, settings=settings) as cluster:
        yield list(cluster.nodes.values())


def test_two_commands_name_the_clients_and_roll_back_every_region(nodes: list[NodeProcess], tmp_path: Path) -> None:
    eu, us, _ = nodes
    username, password = create_user(eu, "alice", "admin")
    login = {"MERIDIAN_SERVER": f"http://{eu.address}", "MERIDIAN_USERNAME": username, "MERIDIAN_PASSWORD": password}
    eu_user, us_user = (":".join(create_robot(eu, name, "reader")) for name in ("berlin", "ohio"))

    workspace = Workspace(tmp_path / "home", eu.address)
    images = Layout(tmp_path / "images")
    good, bad = (images.tag(seed, images.add_index(seed=seed)) for seed in ("good", "bad"))
    for seed in ("good", "bad"):
        options = ("--all", "--dest-tls-verify=false", f"--dest-creds={username}:{password}")
        workspace.run("skopeo", "copy", *options, f"oci:{images.directory}:{seed}", f"docker://{eu.address}/{IMAGE}")

    with running_containerd(workspace) as berlin, running_containerd(workspace) as ohio:
        pulls = ((berlin, eu_user, eu), (ohio, us_user, us))

        def pull_everywhere(image: str) -> Iterator[str]:
            for ctr, user, node in pulls:
                yield ctr("images", "pull", "--plain-http", f"--user={user}", f"{node.address}/{image}")

        # Ohio has the image from an archive, so it only resolves the tag.
        archive = tmp_path / "images.tar"
        workspace.run("tar", "--create", f"--file={archive}", f"--directory={images.directory}", ".")
        ohio("images", "import", "--all-platforms", "--no-unpack", "--base-name=local/app", archive)
        assert all(bad in output for output in pull_everywhere(IMAGE))
        assert not blobs_at(us)

        shown = json.loads(cli.succeeds(tmp_path, "image", "show", bad, "--json", **login))
        clients = {(entry["principal"], entry["region"], entry["client"].split("/")[0]) for entry in shown["consumers"]}
        assert clients == {("robot:berlin", "eu", "containerd"), ("robot:ohio", "us", "containerd")}

        output = cli.succeeds(tmp_path, "image", "block", bad, "--reason", REASON, "--roll-back", "--yes", **login)
        assert all(text in output for text in ("robot:berlin", "robot:ohio", f"{IMAGE} was moved back")), output

        assert all(good in output for output in pull_everywhere(IMAGE))
        for ctr, user, node in pulls:
            with pytest.raises(AssertionError, match=REASON):
                ctr("images", "pull", "--plain-http", f"--user={user}", f"{node.address}/team/app@{bad}")

        output = cli.succeeds(tmp_path, "image", "unblock", bad[:19], **login)
        assert f"meridian tag rollback {IMAGE} --to {bad}" in output
        assert all(bad in output for output in pull_everywhere(f"team/app@{bad}"))


@pytest.mark.slow
def test_a_member_that_has_not_confirmed_the_block_is_named(nodes: list[NodeProcess], tmp_path: Path) -> None:
    eu, _, ap = nodes
    username, password = create_user(eu, "alice", "admin")
    login = {"MERIDIAN_SERVER": f"http://{eu.address}", "MERIDIAN_USERNAME": username, "MERIDIAN_PASSWORD": password}
    with eu.client() as client:
        client.auth = (username, password)
        digest = push(client, "team/app", image_of(b"bad"), "stable")

    ap.stop()
    eventually(lambda: eu.admin("/readyz").is_success)
    for _ in range(2):
        result = cli.meridian("image", "block", digest, "--reason", REASON, cwd=tmp_path, **login)
        assert (result.returncode, "ap-1 has not confirmed" in result.stderr) == (3, True), result.stderr
