"""Opening the log engine that the configuration selects.

Clusters with several running members are tested end to end.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from consensus.cluster_log import ClusterLog
from consensus.errors import StateRejected
from consensus.log.standalone import StandaloneLog
from consensus.state.machine import StateMachine
from consensus.system import sqlite
from node.config.schema import ClusterConfig, Config, ListenConfig, NodeConfig
from node.metadata import engines
from node.metadata.engines import next_incarnation
from node.pki.ca import CertificateAuthority
from node.pki.credentials import credential_paths
from node.runtime.identity import NodeIdentity
from tests.support.credentials import store_certificate


def member_config(directory: Path, *others: str) -> Config:
    """Issue a certificate for member "a", and return that member's configuration."""
    authority = CertificateAuthority.create()
    store_certificate(directory / "data", authority.issue("a"))
    return Config(
        node=NodeConfig(name="a", data_dir=str(directory / "data")),
        listen=ListenConfig(raft="127.0.0.1:0"),
        cluster=ClusterConfig(
            id=authority.cluster_id,
            members=("a=127.0.0.1:1", *others),
        ),
    )


async def test_node_without_members_opens_a_standalone_log(tmp_path: Path) -> None:
    config = Config(node=NodeConfig(name="a", data_dir=str(tmp_path)))
    async with engines.open_engine(config, NodeIdentity.from_config(config)) as engine:
        assert isinstance(engine.log, StandaloneLog)
        assert engine.log.status.leader == "a"
        await engines.step_down(engine.log)


async def test_cluster_member_opens_a_cluster_log(tmp_path: Path) -> None:
    config = member_config(tmp_path)
    for _ in range(2):
        async with engines.open_engine(config, NodeIdentity.from_config(config)) as engine:
            assert isinstance(engine.log, ClusterLog)


async def test_member_without_reachable_peers_shuts_down(tmp_path: Path) -> None:
    config = member_config(tmp_path, "b=127.0.0.1:2")
    async with engines.open_engine(config, NodeIdentity.from_config(config)) as engine:
        assert engine.log.status.leader is None
        await engines.step_down(engine.log)


async def test_invalid_or_missing_key_file_is_rejected(tmp_path: Path) -> None:
    config = member_config(tmp_path)
    identity = NodeIdentity.from_config(config)
    key_file = credential_paths(config).key
    key_file.write_text("no key")
    with pytest.raises(OSError, match="cannot listen on"):
        async with engines.open_engine(config, identity):
            pass
    key_file.unlink()
    with pytest.raises(OSError, match="No such file"):
        async with engines.open_engine(config, identity):
            pass


async def test_log_shorter_than_the_state_is_rejected_and_frees_the_port(tmp_path: Path) -> None:
    config = member_config(tmp_path)
    identity = NodeIdentity.from_config(config)
    state = StateMachine.open(config.data / "state", identity.cluster_id)
    state.close()
    connection = sqlite.connect(config.data / "state" / "db-1.sqlite")
    connection.execute("UPDATE meta SET applied = 9")
    connection.close()
    for _ in range(2):
        with pytest.raises(StateRejected, match="ends at entry"):
            async with engines.open_engine(config, identity):
                pass


@pytest.mark.parametrize("before", [None, "", "x", "7", "99999999999999"])
def test_incarnation_exceeds_all_earlier_ones(tmp_path: Path, before: str | None) -> None:
    path = tmp_path / "incarnation"
    if before is not None:
        path.write_text(before)
    first = next_incarnation(path)
    second = next_incarnation(path)
    assert second > first > (int(before) if before and before.isdecimal() else 0)
    assert [each.name for each in tmp_path.iterdir()] == ["incarnation"]
