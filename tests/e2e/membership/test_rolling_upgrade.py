"""`meridian cluster upgrade` against three real members, which the test restarts when the command asks for it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.nodes import running_cluster
from tests.support.oci_client import push_layers
from tests.support.upgrade.next_build import NEXT_RELEASE, create_next_build
from tests.support.upgrade.operator import REQUEST_RESTART, Operator
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

MEMBERS = ("ap-1", "eu-1", "us-1")


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    with running_cluster(tmp_path, *MEMBERS, gateways=1, relayed=()) as cluster:
        cluster["ap-1"].api("/cluster/leader", {"member": "ap-1"}).raise_for_status()  # Its name sorts first.
        operator = Operator(cluster, tmp_path, "ap-1")
        eventually(lambda: operator.upgrade("--dry-run")[0] == 0)
        yield operator


def test_upgrade_stops_at_a_member_that_does_not_come_back_and_resumes(operator: Operator) -> None:
    assert operator.restarted == []

    code, output = operator.upgrade("--timeout=1s", action=lambda name: operator.cluster[name].kill())
    assert (code, operator.restarted) == (3, ["eu-1"]), output
    assert "eu-1 did not come back" in output

    code, output = operator.upgrade('--exec=[ "$MERIDIAN_MEMBER" = eu-1 ] && ' + REQUEST_RESTART)
    assert (code, operator.restarted) == (1, ["eu-1", "eu-1"]), output
    assert "the command for us-1 failed with exit code 1" in output

    code, output = operator.upgrade()
    assert (code, operator.restarted[2:]) == (0, ["us-1", "ap-1"]), output
    assert not (operator.directory / "meridian-upgrade.json").exists()


def test_only_copy_blocks_the_upgrade_until_a_drain_has_copied_it(operator: Operator) -> None:
    cluster = operator.cluster
    cluster["eu-1"].apply({"kind": "DurabilityRule", "name": "one", "spec": {"repositories": ["**"], "copies": 1}})
    with cluster["eu-1"].client() as client:
        push_layers(client, "v1", b"only in eu")
    eventually(lambda: "only copy" in operator.upgrade("--dry-run")[1])
    code, output = operator.upgrade("--timeout=1s")
    assert (code, operator.restarted) == (3, []), output
    assert "eu-1 was not stopped: eu-1 has the only copy of" in output

    build = create_next_build(operator.directory / "next")

    def install(name: str) -> None:
        assert cluster[name].api("/cluster/status").json()["drained_regions"] == [name[:2]]
        cluster[name].stop()
        cluster[name].use_source_root(build)
        operator.restart(name)

    code, output = operator.upgrade("--drain", f"--release={NEXT_RELEASE}", action=install)
    assert (code, operator.restarted) == (0, ["eu-1", "us-1", "ap-1"]), output
    assert cluster["eu-1"].api("/cluster/status").json()["drained_regions"] == []
    code, output = operator.upgrade(f"--release={NEXT_RELEASE}", "--json")
    assert (code, json.loads(output)) == (0, {"upgraded": []})
