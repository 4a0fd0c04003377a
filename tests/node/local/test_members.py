"""Tests for the way in which `meridian local` prepares regions to create, join and rejoin its cluster."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509

from consensus.log.port import Entry
from consensus.model.members import Member
from consensus.state.machine import StateMachine
from consensus.state.read.cluster import get_membership
from consensus.system import clock
from node.client.local_cluster import LocalClusterError
from node.config.loader import load
from node.local.cluster import LocalCluster
from node.local.members import LocalMembership, latest_membership, removed_regions
from node.runtime.identity import NodeIdentity
from tests.support.cli import read_files


def local(data: Path, regions: str | None = None, add: str | None = None) -> LocalMembership:
    variables = {"MERIDIAN_DATA": str(data), "BASE_PORT": "7000"} | ({"REGIONS": regions} if regions else {})
    return LocalMembership.load_or_create(LocalCluster.from_environment(variables, add))


def prepare(members: LocalMembership, name: str) -> str:
    return members.prepare(members.cluster.region(name))


def founders(members: LocalMembership) -> list[str]:
    return [region.name for region in members.cluster.regions if region.read_state(get_membership)]


def test_no_region_is_added_to_a_cluster_with_an_older_data_format(tmp_path: Path) -> None:
    local(tmp_path, "eu,us")
    (tmp_path / "us/data").mkdir(parents=True)
    (tmp_path / "us/data/identity").write_text('{"format": 2}')
    before = read_files(tmp_path)

    with pytest.raises(LocalClusterError, match="too old"):
        local(tmp_path, add="sa")
    assert read_files(tmp_path) == before


def test_regions_keep_their_ports_whatever_is_listed_later(tmp_path: Path) -> None:
    first = local(tmp_path, "eu,us")
    local(tmp_path, add="sa")
    local(tmp_path, "af,us")
    last = local(tmp_path)
    assert [(each.name, each.address[-4:]) for each in last.cluster.regions] == [
        ("eu", "7001"),
        ("us", "7002"),
        ("sa", "7003"),
        ("af", "7004"),
    ]
    assert (last.cluster_id, len(last.cluster_id)) == (first.cluster_id, 32)


def test_two_commands_cannot_give_the_same_ports_to_different_regions(tmp_path: Path) -> None:
    outdated = LocalCluster.from_environment({"MERIDIAN_DATA": str(tmp_path)}, "sa")
    local(tmp_path, add="af")
    with pytest.raises(LocalClusterError, match="try again"):
        LocalMembership.load_or_create(outdated)


def test_cluster_is_created_only_while_no_region_has_a_log(tmp_path: Path) -> None:
    members = local(tmp_path)
    assert not any("bootstrap" in prepare(members, name) for name in ("us", "eu", "ap", "us"))
    assert founders(members) == ["us"]
    first = latest_membership(members.cluster)
    (tmp_path / "us/data").rename(tmp_path / "ap/data")  # Only another region has a log now.
    prepare(members, "us")
    assert founders(members) == ["ap"]
    shutil.rmtree(tmp_path / "ap/data")
    prepare(members, "eu")
    second = latest_membership(members.cluster)
    assert founders(members) == ["eu"]
    assert first is not None
    assert second is not None
    assert first.cluster_id != second.cluster_id


def test_first_five_regions_are_voters(tmp_path: Path) -> None:
    members = local(tmp_path, ",".join(f"r{number}" for number in range(16)))
    are_voters = ['role = "voter"' in members.prepare(region) for region in members.cluster.regions]
    assert are_voters == [True] * 5 + [False] * 11


def test_standalone_region_keeps_its_identity_as_the_first_member(tmp_path: Path) -> None:
    assert local(tmp_path, "eu").cluster_id == ""
    (tmp_path / "eu/data").mkdir(parents=True)
    before = NodeIdentity.load_or_create(tmp_path / "eu/data")
    members = local(tmp_path, add="us")
    assert (members.cluster_id, members.standalone_region) == (before.cluster_id, members.cluster.region("eu"))
    prepare(members, "eu")
    after = NodeIdentity.from_config(load(tmp_path / "eu/meridian.toml", {}))
    assert (after.store_id, after.member, members.standalone_region) == (before.store_id, "eu-1", None)


def test_removed_region_gets_a_new_certificate_and_loses_its_log(tmp_path: Path) -> None:
    members = local(tmp_path)
    prepare(members, "eu")
    prepare(members, "us")
    (tmp_path / "us/data/wal").mkdir(parents=True)
    membership = latest_membership(members.cluster)
    assert membership is not None
    membership = membership.with_member(Member("us-1", "old")).without("us-1", revoke_ms=clock.wall_ms() - 1000)
    with closing(StateMachine.open(tmp_path / "eu/data/state", members.cluster_id)) as state:
        state.apply([Entry(state.applied + 1, membership.encode(), is_membership=True)])
    assert removed_regions(members.cluster) == [members.cluster.region("us")]
    prepare(members, "us")
    certificate = x509.load_pem_x509_certificate((tmp_path / "us/tls/node.crt").read_bytes())
    assert not membership.is_revoked("us-1", certificate.not_valid_before_utc.timestamp())
    assert [path.parent.parent.name for path in (tmp_path / "us/data").rglob("wal")] == ["previous"]


def test_regions_share_the_member_list_but_not_their_keys(tmp_path: Path) -> None:
    members = local(tmp_path, "eu,us")
    eu, us = prepare(members, "eu"), prepare(members, "us")
    assert eu == us == prepare(members, "eu")
    assert 'members = ["eu-1=127.0.0.1:7201", "us-1=127.0.0.1:7202"]' in eu
    keys = [read_files(tmp_path / name / "tls") for name in ("eu", "us")]
    assert keys[0]["ca.crt"] == keys[1]["ca.crt"]
    assert keys[0]["node.key"] != keys[1]["node.key"]
    (tmp_path / "ca.key").unlink()  # Only the first start of a region needs the CA's key.
    assert prepare(members, "us") == us
    shutil.rmtree(tmp_path / "us")
    with pytest.raises(LocalClusterError, match="region us: no CA in"):
        prepare(members, "us")


def test_interrupted_creation_is_restarted(tmp_path: Path) -> None:
    (tmp_path / "ca.key").write_text("half")
    (tmp_path / "ca.crt.new").write_text("half")
    (tmp_path / "eu/data/next.partial/wal").mkdir(parents=True)
    members = local(tmp_path)
    prepare(members, "eu")
    assert founders(members) == ["eu"]


def test_corrupt_cluster_record_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text("{")
    with pytest.raises(LocalClusterError, match=r"cluster\.json is corrupt"):
        local(tmp_path)
