"""The etcd members of a lab communicate through the emulated WAN. No node is started."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.histories.run import LOW_LATENCY_TOPOLOGY
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.topology import parse_topology
from chaos.lab.wan import best_wan_kind
from tests.support.waiting import eventually


@pytest.fixture(params=sorted({"loopback", best_wan_kind()[0]}))
def etcd_lab(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Lab]:
    topology, settings = parse_topology(LOW_LATENCY_TOPOLOGY), LabSettings(engine="etcd")
    with create_lab(topology, tmp_path, kind=request.param, settings=settings) as lab:
        assert lab.etcd
        with lab.etcd:
            yield lab


def _wait_for_leaders(lab: Lab, *, without: str = "") -> None:
    """Wait until every member knows a leader, except for that of the region `without`."""
    assert lab.etcd
    members, expected = lab.etcd.members, [float(region != without) for region in lab.etcd.regions]
    eventually(lambda: [member.metric("etcd_server_has_leader") for member in members] == expected)


def test_member_is_partitioned_with_its_region_or_alone(etcd_lab: Lab) -> None:
    assert etcd_lab.etcd
    _wait_for_leaders(etcd_lab)
    etcd_lab.set("eu", both=True, cut=True)
    _wait_for_leaders(etcd_lab, without="eu")
    etcd_lab.etcd.impair("us", cut=True)
    etcd_lab.set(cut=False)
    _wait_for_leaders(etcd_lab, without="us")
    etcd_lab.etcd.impair("us")
    _wait_for_leaders(etcd_lab)
    assert all(each.bytes for each in etcd_lab.counters().values())


def test_wiped_member_is_replaced(etcd_lab: Lab) -> None:
    etcd = etcd_lab.etcd
    assert etcd
    etcd.etcdctl("put", "key", "value")
    follower = (etcd.leader() + 1) % 3
    etcd.wipe(follower)
    etcd.replace_if_wiped(follower)
    etcd.start(follower)
    _wait_for_leaders(etcd_lab)
    assert etcd.etcdctl("get", "key", "--print-value-only", f"--endpoints={etcd.endpoints[follower]}") == "value\n"
