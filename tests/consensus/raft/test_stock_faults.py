"""Tests that reproduce each known defect on unmodified pysyncobj, and show that Meridian's Raft does not have it."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pysyncobj.syncobj as syncobj
import pytest

from consensus.errors import LogCorrupt, LogError
from consensus.log.port import Entry
from consensus.log.wal import Wal
from consensus.raft import pysyncobj_pin
from consensus.raft.core import RaftCore
from consensus.raft.hardstate import HardState
from consensus.raft.storage import REGULAR, RaftStorage
from tests.support.raft.engines import open_member, until_usable
from tests.support.raft.faults import SCENARIOS, ScenarioCluster, ScenarioResult
from tests.support.raft.memory_network import InMemoryNetwork
from tests.support.raft.simulated_cluster import TIMING, SimulatedCluster, simulated_cluster

pytestmark = pytest.mark.e2e

ROOT = Path(__file__).parents[3]
FAR_FUTURE = 10**9


class MeridianScenarioCluster(ScenarioCluster):
    """A scenario cluster that runs Meridian's Raft. Election timers expire only on request, until `wait` is called."""

    def __init__(self, simulation: SimulatedCluster) -> None:
        super().__init__("".join(simulation.names))
        self.simulation = simulation
        self.simulation.filter = self._intercept
        self._acknowledged_labels: dict[str, list[str]] = {name: [] for name in simulation.names}
        for name in simulation.names:
            self._core(name).election_deadline = FAR_FUTURE

    def put(self, name: str, label: str, size: int = 0) -> None:
        def done(result: int | LogError) -> None:
            if isinstance(result, int):
                self._acknowledged_labels[name].append(label)

        self.simulation.members[name].propose(label.ljust(size).encode(), done)

    def tick_with_heartbeat(self, name: str) -> None:
        self._core(name).next_heartbeat_at = 0
        self.tick(name)

    def tick(self, name: str) -> None:
        self.simulation.now = self.now
        self.simulation.members[name].step()

    def receive(self, name: str, sender: str, message: dict[str, Any]) -> None:
        self.simulation.receive(name, sender, message)
        self.tick(name)

    def expire_election_timer(self, name: str) -> None:
        self.now += TIMING.election_max
        for other in self.names:
            self._core(other).election_deadline = 0 if other == name else FAR_FUTURE

    def wait(self, seconds: float) -> None:
        for name in self.names:
            core = self._core(name)
            if core.election_deadline == FAR_FUTURE:
                core.election_deadline = self.now + core.random_election_timeout()
        super().wait(seconds)

    def is_leader(self, name: str) -> bool:
        return self._core(name).is_leader

    def term(self, name: str) -> int:
        return self._core(name).term

    def acknowledged(self, name: str) -> list[str]:
        return list(self._acknowledged_labels[name])

    def applied(self, name: str) -> list[str]:
        return [payload.decode().rstrip() for _, payload in self.simulation.log(name).values()]

    def _core(self, name: str) -> RaftCore:
        return self.simulation.members[name].core

    def _intercept(self, sender: str, receiver: str, message: dict[str, Any]) -> bool:
        self.send(sender, receiver, message)
        return False  # The scenario delivers the messages, so the simulated network must not.


def run_on_stock(scenario: str, *arguments: str) -> ScenarioResult:
    command = [sys.executable, "-m", "tests.support.raft.stock", scenario, *arguments]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60, check=False)
    assert process.returncode == 0, process.stderr
    result: ScenarioResult = json.loads(process.stdout)
    return result


@contextmanager
def scenario_cluster(directory: Path, names: str) -> Iterator[MeridianScenarioCluster]:
    with simulated_cluster(directory, names) as simulation:
        yield MeridianScenarioCluster(simulation)


def run_on_meridian(directory: Path, scenario: str) -> ScenarioResult:
    names, run_scenario = SCENARIOS[scenario]
    with scenario_cluster(directory, names) as cluster:
        return run_scenario(cluster)


@pytest.mark.parametrize("scenario", ["stale_reset_truncates_log", "old_entries_redelivered"])
def test_acknowledged_entries_are_never_truncated(tmp_path: Path, scenario: str) -> None:
    result = run_on_stock(scenario)
    assert set(result["acknowledged"]) - set(result["surviving"]), "unmodified pysyncobj should lose entries"
    result = run_on_meridian(tmp_path, scenario)
    assert result["acknowledged"]
    assert result["surviving"] == result["acknowledged"]


def test_acknowledgement_counts_only_in_its_own_term(tmp_path: Path) -> None:
    assert run_on_stock("ack_from_older_term") == {
        "acknowledged": ["new0", "new1", "new2"],
        "surviving": [],
    }
    assert run_on_meridian(tmp_path, "ack_from_older_term") == {"acknowledged": [], "surviving": []}


def test_duplicate_vote_counts_once(tmp_path: Path) -> None:
    assert run_on_stock("duplicate_vote") == {"elected": True}
    assert run_on_meridian(tmp_path, "duplicate_vote") == {"elected": False}


def test_follower_commits_only_entries_that_match_the_leader(tmp_path: Path) -> None:
    assert run_on_stock("commit_without_log_match") == {"applied": ["old0", "old1", "old2"]}
    assert run_on_meridian(tmp_path, "commit_without_log_match") == {"applied": []}


def test_rejoining_follower_does_not_disrupt_the_leader(tmp_path: Path) -> None:
    result = run_on_stock("isolated_follower_rejoins")
    assert result["terms"] > 0
    assert not result["leader stays"]
    assert run_on_meridian(tmp_path, "isolated_follower_rejoins") == {"terms": 0, "leader stays": True}


def test_partitioned_leader_steps_down(tmp_path: Path) -> None:
    assert len(run_on_stock("leader_partitioned")["leaders"]) == 2
    (leader,) = run_on_meridian(tmp_path, "leader_partitioned")["leaders"]
    assert leader != "a"


def test_exception_in_callback_does_not_duplicate_entries(tmp_path: Path) -> None:
    assert run_on_stock("exception_in_callback") == {"leader": ["once", "once"], "follower": ["once"]}
    with scenario_cluster(tmp_path, "abc") as cluster:
        cluster.elect("a")

        def fail(_: int | LogError) -> None:
            raise ZeroDivisionError("raised by the callback")

        cluster.simulation.members["a"].propose(b"once", fail)
        with pytest.raises(ZeroDivisionError):
            cluster.settle()
        cluster.put("a", "next")
        cluster.settle()
        assert cluster.acknowledged("a") == ["next"]
        assert cluster.applied("a") == cluster.applied("b") == ["once", "next"]
        for commits in cluster.simulation.commits.values():
            assert commits == sorted(set(commits)), "a commit was reported twice"


async def test_exception_in_apply_affects_only_that_reader(tmp_path: Path) -> None:
    assert run_on_stock("exception_in_apply") == {"applied": [], "acknowledged": []}
    log = open_member(tmp_path, InMemoryNetwork(), "a", ("a",))
    try:
        await until_usable(log)
        applied = await log.append(b"poison") - 1

        async def apply() -> None:
            async for _ in log.entries(applied):
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await apply()
        assert await log.append(b"next") == applied + 2
        assert [entry.payload for entry in await anext(log.entries(applied))] == [b"poison", b"next"]
    finally:
        await log.close()


def test_membership_changes_are_rejected(tmp_path: Path) -> None:
    assert run_on_stock("concurrent_membership_changes") == {"members": ["b", "c", "d", "e"], "denied": []}
    with scenario_cluster(tmp_path, "abc") as cluster:
        cluster.elect("a")
        core = cluster.simulation.members["a"].core
        with pytest.raises(Exception, match="dynamicMembershipChange"):
            core.addNodeToCluster(pysyncobj_pin.Node("d"))
        last = cluster.simulation.members["b"].core.storage.last_index
        change = (b"\x02add d", last + 1, 1)
        header = {"type": "append_entries", "term": 1, "commit_index": last + 1, "round": 9, "number": 99}
        cluster.receive("b", "a", header | {"prevLogIdx": last, "prevLogTerm": 1, "entries": (change,)})
        assert cluster.simulation.members["b"].core.storage.last_index == last
        assert {node.id for node in cluster.simulation.members["b"].core.other_voters} == {"a", "c"}


def test_crash_between_snapshot_and_compaction_loses_nothing(tmp_path: Path) -> None:
    """Unmodified pysyncobj discards its journal if the journal does not match its snapshot."""
    (tmp_path / "stock").mkdir()
    acknowledged = run_on_stock("killed_between_snapshot_and_journal", str(tmp_path / "stock"))["acknowledged"]
    assert acknowledged == ["one", "two", "three", "four", "five"]
    assert run_on_stock("killed_between_snapshot_and_journal", str(tmp_path / "stock"))["surviving"] == [
        "one",
        "two",
        "three",
    ]

    storage = RaftStorage.open(tmp_path / "ours", 0)
    for index in range(1, 6):
        storage.add(REGULAR + b"%d" % index, index, 1)
    storage.flush()
    storage.wal.close()  # The process is killed after a checkpoint at entry 3, before the log is compacted.
    with closing(Wal.open(tmp_path / "ours")) as wal:
        assert [entry.index for entry in wal.read(3)] == [4, 5]
    storage = RaftStorage.open(tmp_path / "ours", 3)
    assert [index for _, index, _ in storage.range(4, 99)] == [4, 5]
    storage.wal.close()


def pickle_bomb(directory: Path) -> bytes:
    """Return a pickle that creates a directory when it is loaded."""
    return b"cos\nmkdir\n(V%s\ntR." % str(directory / "exploded").encode()


def test_unmodified_pysyncobj_unpickles_unauthenticated_input(tmp_path: Path) -> None:
    assert run_on_stock("unauthenticated_pickle", str(tmp_path), pickle_bomb(tmp_path).hex()) == {"exploded": True}


def test_pickle_is_disabled_in_pysyncobj(tmp_path: Path) -> None:
    for function_name in ("loads", "dumps"):
        with pytest.raises(RuntimeError, match="pickle, which Meridian disables"):
            getattr(syncobj.pickle, function_name)(pickle_bomb(tmp_path))
    assert not (tmp_path / "exploded").exists()


MESSAGES_WITH_PICKLE: dict[str, Callable[[bytes], dict[str, Any]]] = {
    "chunked message": lambda bomb: {"type": "append_entries", "transmission": "finish", "data": bomb},
    "snapshot": lambda bomb: {"type": "append_entries", "serialized": (bomb, True, True)},
    "command": lambda bomb: {"type": "apply_command", "command": bomb},
    "membership change": lambda bomb: {"type": "append_entries", "entries": ((b"\x02" + bomb, 3, 1),)},
    "version change": lambda bomb: {"type": "append_entries", "entries": ((b"\x03" + bomb, 3, 1),)},
    "regular entry": lambda bomb: {"type": "append_entries", "entries": ((REGULAR + bomb, 3, 1),)},
    "vote request": lambda bomb: {"type": "request_vote", "last_log_term": bomb, "last_log_index": bomb},
    "message type": lambda bomb: {"type": bomb},
}


@pytest.mark.parametrize("place", MESSAGES_WITH_PICKLE)
def test_pickle_in_a_message_is_never_loaded(tmp_path: Path, place: str) -> None:
    bomb = pickle_bomb(tmp_path)
    with scenario_cluster(tmp_path, "abc") as cluster:
        cluster.elect("a")
        last = cluster.simulation.members["b"].core.storage.last_index
        assert last == 2
        header = {"term": 1, "commit_index": 3, "round": 9, "number": 99, "prevLogIdx": last, "prevLogTerm": 1}
        cluster.receive("b", "a", header | {"entries": ()} | MESSAGES_WITH_PICKLE[place](bomb))
        cluster.tick_with_heartbeat("b")
        assert cluster.simulation.log("b") == ({3: (1, bomb)} if place == "regular entry" else {})
        cluster.put("a", "after")
        cluster.settle()
        assert cluster.acknowledged("a") == ["after"]
    assert not (tmp_path / "exploded").exists()


def test_pickle_on_disk_is_never_loaded(tmp_path: Path) -> None:
    bomb = pickle_bomb(tmp_path)
    HardState.open(tmp_path).save_vote(1, "a")
    (tmp_path / "hardstate").write_bytes(bomb)
    with pytest.raises(LogCorrupt):
        HardState.open(tmp_path)
    with closing(Wal.open(tmp_path / "wal")) as wal:
        wal.append([bomb])
        assert wal.read(0) == (Entry(1, bomb),)
    (segment,) = (tmp_path / "wal").glob("*.log")
    segment.write_bytes(bomb)
    with pytest.raises(LogCorrupt):
        Wal.open(tmp_path / "wal")
    assert not (tmp_path / "exploded").exists()
