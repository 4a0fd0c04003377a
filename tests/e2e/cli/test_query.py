"""Tests for the commands that query a running node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from chaos.harness.client import NO_TLS
from chaos.harness.images import build_manifest, descriptor_of, digest_of
from chaos.harness.ports import free_base_port
from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from node.local.cluster import LocalCluster, LocalRegion, stop
from tests.support.cli import meridian, succeeds
from tests.support.nodes import frozen_child
from tests.support.oci_client import push_manifest
from tests.support.waiting import eventually

REPOSITORIES = ["a", "team/app", "team/lib", "z/y/x"]
TAGS = ["1.0", "1.1", "latest", "nightly", "old"]


@pytest.fixture(scope="module")
def region(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalRegion]:
    """A running node that holds `REPOSITORIES` and `TAGS`."""
    directory = tmp_path_factory.mktemp("machine")
    variables = {"MERIDIAN_DATA": str(directory / ".meridian"), "BASE_PORT": str(free_base_port()), "REGIONS": "eu"}
    (local_region,) = LocalCluster.from_environment(variables).regions
    try:
        result = meridian("local", "start", "eu", cwd=directory, **variables)
        assert result.returncode == 0, result.stderr
        with httpx.Client(base_url=f"http://{local_region.address}", trust_env=False, verify=NO_TLS) as client:
            for name in REPOSITORIES:
                push(client, name, TAGS if name == "team/app" else ["latest"])
        yield local_region
    finally:
        stop([local_region.directory])


def push(client: httpx.Client, repository: str, tags: list[str]) -> None:
    config = b"{}"
    digest = digest_of(config)
    response = client.post(f"/v2/{repository}/blobs/uploads/", params={"digest": digest}, content=config)
    assert response.status_code == 201, response.text
    for tag in tags:
        push_manifest(
            client, tag, build_manifest(descriptor_of(config, "application/vnd.oci.empty.v1+json"), []), repository
        )


def run_command(region: LocalRegion, *arguments: str, code: int = 0) -> str:
    result = meridian(*arguments, cwd=region.directory.path, MERIDIAN_CONFIG=str(region.directory.config_file))
    assert result.returncode == code, result
    return result.stderr if code == 1 else result.stdout


def first_column(table: str) -> list[str]:
    return [line.split()[0] for line in table.splitlines()]


def test_repo_list_shows_names_and_details(region: LocalRegion) -> None:
    assert first_column(run_command(region, "repo", "list")) == ["REPOSITORY", *REPOSITORIES]
    result = json.loads(run_command(region, "repo", "list", "--json"))
    assert result["repositories"] == [each["name"] for each in result["items"]] == REPOSITORIES
    assert [each["tags"] for each in result["items"]] == [1, len(TAGS), 1, 1]


def test_tag_list_shows_names_and_details(region: LocalRegion) -> None:
    assert first_column(run_command(region, "tag", "list", "team/app")) == ["TAG", *TAGS]
    result = json.loads(run_command(region, "tag", "list", "team/app", "--json"))
    assert (result["name"], result["tags"]) == ("team/app", TAGS)
    assert all(each["digest"].startswith("sha256:") and each["size_bytes"] for each in result["items"])


def test_server_is_selected_by_options_or_environment(region: LocalRegion, tmp_path: Path) -> None:
    def repositories(*arguments: str, **variables: str) -> object:
        return json.loads(succeeds(tmp_path, "repo", "list", "--json", *arguments, **variables))["repositories"]

    data = region.directory.path.parent
    assert repositories("--server", region.address, MERIDIAN_DATA=str(data)) == REPOSITORIES
    admin = {"MERIDIAN_USERNAME": "admin", "MERIDIAN_PASSWORD": (data / "admin-password").read_text().strip()}
    assert repositories(MERIDIAN_SERVER=f"http://{region.address}", **admin) == REPOSITORIES
    # The configured node is reached through its socket, so its registry address does not matter.
    elsewhere = {"MERIDIAN_SERVER": "127.0.0.1:9", "MERIDIAN_LISTEN_ADDRESS": "127.0.0.1:9"}
    credentials = {"MERIDIAN_USERNAME": "admin", "MERIDIAN_PASSWORD": "secret"}
    assert repositories("--config", str(region.directory.config_file), **elsewhere, **credentials) == REPOSITORIES


def test_server_error_is_reported_in_one_line(region: LocalRegion) -> None:
    assert run_command(region, "tag", "list", "no/such", code=1) == "meridian: repository no/such not found\n"


def test_node_list_shows_the_versions(region: LocalRegion) -> None:
    _, row, _, version = run_command(region, "node", "list").splitlines()
    assert version == f"cluster version {MAX_CLUSTER_VERSION}"
    assert row.split()[:5] == ["eu-1", "eu", "standalone", "up", RELEASE]


def test_gc_and_lease_status_accept_a_server(region: LocalRegion) -> None:
    directory = region.directory.path.parent.parent  # From here, the CLI finds the password of the local cluster.
    assert "unreferenced blobs: 0, 0 B" in succeeds(directory, "admin", "gc", "status", "--server", region.address)
    assert "standalone" in succeeds(directory, "node", "list", "--server", region.address)


def test_state_hash_prints_applied_index_and_hash(region: LocalRegion) -> None:
    def compare_at_one_index() -> bool:
        applied, digest = run_command(region, "admin", "hash").split()
        document = json.loads(run_command(region, "admin", "hash", "--json"))
        if document["applied"] > int(applied):  # One of the node's controllers has added an entry.
            return False
        assert int(applied) > 0
        assert len(digest) == 64
        assert document == {"applied": int(applied), "hash": digest}
        return True

    eventually(compare_at_one_index)


def test_status_defaults_to_the_first_running_local_region(region: LocalRegion, tmp_path: Path) -> None:
    data = str(region.directory.path.parent)
    result = meridian("admin", "node-status", "--json", cwd=tmp_path, MERIDIAN_DATA=data, REGIONS="us,eu")
    assert json.loads(result.stdout)["address"] == region.address


def test_status_reports_a_ready_node(region: LocalRegion) -> None:
    table = {line.split("  ")[0]: line.split()[-1] for line in run_command(region, "admin", "node-status").splitlines()}
    assert (table["region"], table["node"], table["ready"], table["check: metadata"]) == ("eu", "eu-1", "yes", "ok")

    # The node's controllers may add entries between any two of these commands.
    before = json.loads(run_command(region, "admin", "hash", "--json"))
    status = json.loads(run_command(region, "admin", "node-status", "--json"))
    after = json.loads(run_command(region, "admin", "hash", "--json"))
    assert status["ready"] is True
    assert status["checks"]["state"] == "ok"
    assert 0 < before["applied"] <= status["applied"] <= after["applied"]


def test_status_exits_with_3_when_node_is_not_ready(region: LocalRegion) -> None:
    metadata = json.loads(run_command(region, "admin", "node-status", "--json"))["metadata_pid"]
    with frozen_child(metadata):
        config = str(region.directory.config_file)
        eventually(
            lambda: meridian("admin", "node-status", cwd=region.directory.path, MERIDIAN_CONFIG=config).returncode == 3
        )
        for arguments in ((), ("--server", region.address)):
            result = meridian("admin", "node-status", "--json", *arguments, cwd=region.directory.path.parent.parent)
            assert result.returncode == 3, result
            status = json.loads(result.stdout)
            assert (status["ready"], status["checks"]["metadata"]) == (False, "not responding")
