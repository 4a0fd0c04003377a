"""Starting a new cluster from the data of a stopped node."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from consensus.log.port import Entry
from consensus.model.members import Member, Membership
from consensus.state.machine import StateMachine
from consensus.state.read.cluster import get_membership
from consensus.state.read.view import StateReader
from consensus.system import clock
from node.config.schema import ClusterConfig, Config, NodeConfig
from node.metadata import offline
from node.runtime.identity import NodeIdentity


@pytest.fixture
def config(tmp_path: Path) -> Config:
    cluster = ClusterConfig(id="c" * 32, members=("eu=10.0.0.1:5200", "us=10.1.0.1:5200"))
    return Config(node=NodeConfig(name="eu", region="eu", data_dir=str(tmp_path)), cluster=cluster)


def recover(config: Config) -> Membership:
    with offline.new_cluster(config, NodeIdentity.from_config(config)):
        pass
    with closing(StateReader(config.data / "state")) as reader:
        membership = reader.read_blocking(get_membership)
    assert membership is not None
    return membership


def test_the_other_members_are_locked_out(config: Config) -> None:
    issued_at = clock.wall_ms() / 1000
    with closing(StateMachine.open(config.data / "state", NodeIdentity.from_config(config).cluster_id)) as state:
        old = Membership("old", 1, (Member("eu", "1", voter=True), Member("us", "2", voter=True)))
        state.apply([Entry(2, old.encode(), is_membership=True)])
    membership = recover(config)
    assert [(each.name, each.voter) for each in membership.members] == [("eu", True)]
    assert (membership.is_revoked("eu", issued_at), membership.is_revoked("us", issued_at)) == (False, True)


def test_node_without_a_history_locks_no_listed_node_out(config: Config) -> None:
    assert recover(config).last_removed("us") is None


def test_survivor_gets_a_new_member_id_and_cluster_id(config: Config) -> None:
    first, second = recover(config), recover(config)
    assert first.cluster_id != second.cluster_id
    assert second.is_removed(first.members[0].id)
    assert not second.is_removed(second.members[0].id)


def test_nothing_changes_if_the_operator_declines(config: Config) -> None:
    before = recover(config)
    entries = sorted(config.data.iterdir())
    with pytest.raises(KeyboardInterrupt), offline.new_cluster(config, NodeIdentity.from_config(config)):
        raise KeyboardInterrupt
    with closing(StateReader(config.data / "state")) as reader:
        assert (reader.read_blocking(get_membership), sorted(config.data.iterdir())) == (before, entries)
