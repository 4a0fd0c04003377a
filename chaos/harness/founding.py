"""Forms the clusters of tests without the round trips of a join, by preparing their data directories.

The founder's first membership names all initial members, so they start at the same time and need no snapshot.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import closing
from pathlib import Path

from msgspec.structs import replace

from consensus.model.members import EtcdTarget, Member, Membership
from consensus.raft.identity import RaftIdentity, load_identity
from consensus.raft.membership import new_member
from consensus.raft.messages import Hello
from consensus.raft.storage import MEMBERSHIP, NO_OP, RaftStorage
from consensus.system import clock, entropy


def first_membership(
    cluster_id: str, founder: Member, others: Iterable[RaftIdentity] = (), etcd: EtcdTarget | None = None
) -> Membership:
    """Return a membership in which only `founder` votes. It promotes the `others` that are meant to be voters."""
    membership = Membership(cluster_id, 1, (replace(founder, voter=True),), time_ms=clock.cluster_ms(), etcd=etcd)
    for other in others:
        membership = membership.with_member(new_member(membership, Hello(other.member, role=other.role)))
    return membership


def append_membership(storage: RaftStorage, membership: Membership) -> None:
    """Durably append the first membership to an empty log."""
    if storage.last_index == 0:
        storage.add(NO_OP, 1, 0)  # Every log starts with this entry.
    storage.add(MEMBERSHIP + membership.encode(), 2, 0)
    storage.flush()


def initial_voter(name: str) -> Member:
    """Return the record that `voting_membership` has for a name."""
    return Member(name, f"id-{name}", voter=True)


def voting_membership(names: Iterable[str]) -> Membership:
    """Return a membership in which all nodes vote from the start. Every node must start with it."""
    return Membership("voters", 1, tuple(map(initial_voter, sorted(names))))


def start_log(directory: Path, membership: Membership) -> None:
    """Create the log of a founder in `directory`."""
    storage = RaftStorage.open(directory, 0)
    with closing(storage.wal):
        append_membership(storage, membership)


def found_logs(directories: Mapping[str, Path], founder: str) -> None:
    """Prepare the logs, given by name, of members that have no addresses, so that they form a cluster."""
    members = {name: Member(name, load_identity(directory).id) for name, directory in directories.items()}
    others = [RaftIdentity(member) for name, member in members.items() if name != founder]
    start_log(directories[founder], first_membership(entropy.token_bytes(16).hex(), members[founder], others))
