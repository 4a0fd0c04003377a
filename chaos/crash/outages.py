"""The outages that the cluster test injects, and the behaviour expected of each region during them.

- `leader`, `follower`: kill -9 that node, and restart it a little later under load.
- `all`: kill -9 every node.
- `power`: kill -9 every node and discard unsynced data. This needs the lossy file system.
- `freeze`: SIGSTOP the leader until the others have had time to elect a new one, then SIGCONT.
- `cut-leader`, `cut-follower`: block all traffic between that node and the others.
- `block-from-leader`, `block-from-follower`: block the traffic that the node sends. It still receives.
- `block-to-leader`, `block-to-follower`: block the traffic sent to the node. It can still send.
- `cut-link`: block all traffic between the leader and one follower. Both can still reach the third node.
- `cut-followers`: block all traffic between the two followers.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from itertools import pairwise, permutations
from random import Random
from typing import NamedTuple

from chaos.harness.history import RegisterKey, WriteHistory
from chaos.network.control import Pair
from consensus.leases import LEASE_SECONDS

KILLS = ("leader", "follower", "all", "power")
PARTITIONS = (
    "cut-leader",
    "cut-follower",
    "block-from-leader",
    "block-to-leader",
    "block-from-follower",
    "block-to-follower",
    "cut-link",
    "cut-followers",
)
OUTAGES = (*KILLS, "freeze", *PARTITIONS)


@dataclass(frozen=True, slots=True)
class Outage:
    """One outage and its expected effect.

    The regions in `isolated` cannot reach a quorum, and must not acknowledge writes sent during the outage, except as
    `needs_quorum` allows. All other regions must stay available. They may pause for an election only if
    `causes_election` is true. `pairs` lists the links to cut.
    """

    kind: str
    isolated: frozenset[str]
    causes_election: bool
    pairs: tuple[Pair, ...] = ()


def build_outage(kind: str, leader: str, names: Iterable[str], rng: Random) -> Outage:
    """Build an outage of the given kind for the regions in `names`, of which `leader` is the current leader."""
    regions = sorted(names)
    followers = [name for name in regions if name != leader]
    if kind in {"all", "power"}:
        return Outage(kind, frozenset(regions), causes_election=True)

    hits_leader = kind.endswith("leader") or kind == "freeze"
    victim = leader if hits_leader else rng.choice(followers)
    match kind.rpartition("-")[0]:
        case "block-from":
            pairs = [(victim, name) for name in regions if name != victim]
        case "block-to":
            pairs = [(name, victim) for name in regions if name != victim]
        case "cut" if kind == "cut-link":
            pairs = [(victim, leader), (leader, victim)]
        case "cut" if kind == "cut-followers":
            one, other = followers
            return Outage(kind, frozenset(), causes_election=False, pairs=((one, other), (other, one)))
        case "cut":
            pairs = [pair for pair in permutations(regions, 2) if victim in pair]
        case _:
            pairs = []
    return Outage(kind, frozenset({victim}), hits_leader, tuple(pairs))


class AcknowledgedWrite(NamedTuple):
    """The monotonic times at which a write to a register was sent and acknowledged."""

    started: float
    ended: float
    key: RegisterKey


def acknowledged_writes(history: WriteHistory, address: str, since: float, until: float) -> list[AcknowledgedWrite]:
    """Return the writes to `address` that were sent and acknowledged within the interval, earliest first."""
    writes = []
    for key in history.touched:
        for write in history.writes[key]:
            is_within = write.started > since and write.ended < until
            if write.address == address and is_within:
                writes.append(AcknowledgedWrite(write.started, write.ended, key))
    return sorted(writes)


def blob_existed(history: WriteHistory, key: RegisterKey, at: float) -> bool:
    """Return whether `key` is a blob that a client had started to push or mount before `at`, with eventual success.

    Mounting such a blob again is only a read, which a node may serve without a quorum while it holds a lease.
    """
    return key.kind == "blob" and any(write.started < at and write.acknowledged for write in history.writes[key])


def needs_quorum(history: WriteHistory, write: AcknowledgedWrite, isolated_at: float) -> bool:
    """Return whether a region that lost its quorum at the time `isolated_at` must not have acknowledged a write.

    Until its lease expires, a region may acknowledge uploads and mounts under a write intent.
    """
    if write.key.kind != "blob":
        return True
    is_deletion = any(other.started == write.started and other.value is None for other in history.writes[write.key])
    if is_deletion:
        return True
    return write.started >= isolated_at + LEASE_SECONDS and not blob_existed(history, write.key, isolated_at)


def logged_writes(history: WriteHistory, address: str, since: float, until: float) -> list[AcknowledgedWrite]:
    """Return those of the `acknowledged_writes` that show that the log is available, which a blob does not."""
    return [write for write in acknowledged_writes(history, address, since, until) if write.key.kind != "blob"]


def longest_gap(timestamps: Iterable[float], since: float, until: float) -> float:
    """Return the longest interval between `since` and `until` that contains none of the timestamps."""
    timestamps = [since, *sorted(timestamps), until]
    return max(later - earlier for earlier, later in pairwise(timestamps))
