"""Tests for the way in which `meridian local` prepares regions to create, join and rejoin its cluster."""

from __future__ import annotations

import itertools
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from consensus.log.port import Entry
from consensus.model.members import Member
from consensus.state.machine import StateMachine
from consensus.state.read.cluster import get_membership
from consensus.system import clock
from node.client.local_cluster import ClusterRecord, LocalClusterError
from node.config.contacts import Contacts, store_contacts
from node.config.loader import load
from node.local.cluster import LocalCluster
from node.local.members import LocalMembership, latest_membership, removed_regions, require_drained_start
from node.pki.credentials import check_credentials
from node.runtime.data_swap import PREVIOUS_DIRECTORY
from node.runtime.identity import NodeIdentity
from node.supervisor.handles import lock_data_directory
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
    local(tmp_path, "eu,us")
    token = (tmp_path / "join-token").read_text()
    local(tmp_path, add="sa")
    local(tmp_path, "af,us")
    last = local(tmp_path)
    assert [(each.name, each.address[-4:]) for each in last.cluster.regions] == [
        ("eu", "7001"),
        ("us", "7002"),
        ("sa", "7003"),
        ("af", "7004"),
    ]
    assert (tmp_path / "join-token").read_text() == token


def test_two_commands_cannot_give_the_same_ports_to_different_regions(tmp_path: Path) -> None:
    outdated = LocalCluster.from_environment({"MERIDIAN_DATA": str(tmp_path)}, "sa")
    local(tmp_path, add="af")
    with pytest.raises(LocalClusterError, match="try again"):
        LocalMembership.load_or_create(outdated)


def test_cluster_is_created_only_while_no_region_has_a_log(tmp_path: Path) -> None:
    members = local(tmp_path)
    for name in ("us", "eu", "ap", "us"):
        prepare(members, name)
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
    assert local(tmp_path, "eu").is_standalone
    (tmp_path / "eu/data").mkdir(parents=True)
    before = NodeIdentity.load_or_create(tmp_path / "eu/data")
    StateMachine.open(tmp_path / "eu/data/state", before.cluster_id).close()
    members = local(tmp_path, add="us")
    assert members.standalone_region == members.cluster.region("eu")
    prepare(members, "eu")
    after = NodeIdentity.from_config(load(tmp_path / "eu/meridian.toml", {}))
    assert (after.store_id, after.member, local(tmp_path).standalone_region) == (before.store_id, "eu-1", None)


def test_removed_region_loses_its_log_and_waits_to_join(tmp_path: Path) -> None:
    members = local(tmp_path)
    prepare(members, "eu")
    prepare(members, "us")
    (tmp_path / "us/data/wal").mkdir(parents=True)
    store_contacts(tmp_path / "us/data", Contacts("c" * 32))
    membership = latest_membership(members.cluster)
    assert membership is not None
    membership = membership.with_member(Member("us-1", "old")).without("us-1", revoke_ms=clock.wall_ms() - 1000)
    with closing(StateMachine.open(tmp_path / "eu/data/state", membership.cluster_id)) as state:
        state.apply([Entry(state.applied + 1, membership.encode(), is_membership=True)])
    assert removed_regions(members.cluster) == [members.cluster.region("us")]
    prepare(members, "us")
    assert not load(tmp_path / "us/meridian.toml", {}).cluster.members
    assert [path.parent.parent.name for path in (tmp_path / "us/data").rglob("wal")] == ["previous"]


class Interrupted(BaseException):
    """Stands for a kill."""


def prepare_until(step: int, data: Path) -> bool:
    """Prepare the regions as a first `make up` does, up to a rename. Return whether there were that many renames."""
    steps = itertools.count()

    def unless_interrupted(rename: Callable[..., None], *arguments: object, **options: object) -> None:
        if next(steps) >= step:
            raise Interrupted
        rename(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "rename", partial(unless_interrupted, os.rename))
        patch.setattr(os, "replace", partial(unless_interrupted, os.replace))
        patch.setattr(shutil, "rmtree", lambda *_, **__: None)  # A killed process cleans nothing up.
        try:
            members = local(data, "eu,us")
            for name in ("eu", "us"):
                prepare(members, name)
        except Interrupted:
            return True
    return False


@pytest.mark.e2e
def test_first_start_that_is_interrupted_at_any_step_can_be_repeated(tmp_path: Path) -> None:
    step = 0
    while prepare_until(step, tmp_path / str(step)):
        data = tmp_path / str(step)
        members = local(data, "eu,us")
        for name in ("eu", "us"):
            prepare(members, name)

        with lock_data_directory(data / "eu/data"):  # The node finishes a swap when it starts.
            config = load(data / "eu/meridian.toml", {})
        assert founders(members) == ["eu"]
        assert NodeIdentity.from_config(config).member == "eu-1"
        assert check_credentials(config) == []
        assert (data / "eu/data/tls/new-token").read_bytes() == (data / "us/join-token").read_bytes()
        step += 1
    assert step > 10


def test_corrupt_cluster_record_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text("{")
    with pytest.raises(LocalClusterError, match=r"cluster\.json is corrupt"):
        local(tmp_path)


def test_record_of_the_first_release_candidate_is_read(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"regions": ["eu"], "id": ""}')
    assert ClusterRecord.load(tmp_path) == ClusterRecord(("eu",))


def test_only_a_region_that_joins_can_start_drained(tmp_path: Path) -> None:
    cluster = local(tmp_path, "eu,us,sa").cluster
    with pytest.raises(LocalClusterError, match="no other region exists yet"):
        require_drained_start(cluster, cluster.region("sa"))

    (cluster.region("eu").data / PREVIOUS_DIRECTORY).mkdir(parents=True)  # This counts as a log.
    require_drained_start(cluster, cluster.region("sa"))
    cluster.region("us").data.mkdir(parents=True)
    store_contacts(cluster.region("us").data, Contacts("c" * 32))
    with pytest.raises(LocalClusterError, match="has joined already"):
        require_drained_start(cluster, cluster.region("us"))
