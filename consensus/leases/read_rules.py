"""The conditions for returning a result to a client: lease rules 1, 2, 3 and 9, as pure functions.

A lease read has these steps, in order:

1. Read the shared lease status.
2. Read all data in one transaction, and close it.
3. Read the lease status again.
4. Read the clock.

The read is valid if `is_lease_read_valid` returns True. Its result is returned once the stable index reaches the
highest mod index that the transaction saw. Otherwise the gateway gets a read index from a round that starts after the
read (rule 3). It then reads once, in a transaction that has applied that index, and waits for the stable index in the
same way.

The lease must already appear in the status that was read before the transaction. While that lease was valid, the node
had applied everything that was acknowledged anywhere. The `applied` of that status is at least as high, and the
transaction is at least as new. A lease that appears only in the second status may be newer than the transaction, which
could then miss writes that were acknowledged before the read began.
"""

from __future__ import annotations

from typing import Protocol

from consensus.leases import NEVER
from consensus.leases.shared_status import LeaseStatus

PARTITIONED_SECONDS = 2.0
# A working metadata server confirms its state every second. This time also covers its restart and an election.
UNCONFIRMED_SECONDS = 6.0


class ReadTxnView(Protocol):
    """The properties of a read transaction that the lease rules need."""

    @property
    def applied(self) -> int:
        """The applied index of the state that the transaction read."""

    @property
    def generation(self) -> int:
        """The generation of the database that the transaction read."""

    @property
    def mod_index(self) -> int:
        """The highest mod index of the rows, deleted rows and lists that were read, or 0 if none were."""


def required_stable_index(index: int, first_applied_index: int, mod_index: int) -> int:
    """Return the index that must be stable before a command's result is returned (rule 1).

    It is the highest of the command's own index, the index at which it was first applied (if this is a retry), and the
    mod index of the data that it read.
    """
    return max(index, first_applied_index, mod_index)


def is_lease_read_valid(before: LeaseStatus | None, after: LeaseStatus | None, now: float, txn: ReadTxnView) -> bool:
    """Return whether a transaction between two statuses is a valid lease read (rule 2).

    `now` must be read after `after`.
    """
    if before is None or after is None:
        return False
    return is_lease_held(before, after, now) and txn_matches_status(before, txn)


def is_lease_held(before: LeaseStatus, after: LeaseStatus, now: float) -> bool:
    """Return whether both statuses show an unexpired lease from the same incarnation."""
    return now < min(before.lease_until, after.lease_until) and before.incarnation == after.incarnation


def txn_matches_status(status: LeaseStatus, txn: ReadTxnView) -> bool:
    """Return whether the transaction read the database that the status describes, and is at least as new.

    A reader sees outdated data if it has not switched to a new generation, or if an unfinished cursor keeps it in an
    old transaction.
    """
    return txn.generation == status.generation and txn.applied >= status.applied


def is_caught_up(read_index: int, txn: ReadTxnView) -> bool:
    """Return whether the transaction has applied the read index (rule 3)."""
    return txn.applied >= read_index


def seconds_without_leader(status: LeaseStatus, now: float) -> float:
    """Return the seconds since the last contact with a leader, or 0 while the node has a lease (rule 9)."""
    return now - status.leader_contact_at if now >= status.lease_until else 0.0


def is_partitioned(status: LeaseStatus, now: float) -> bool:
    """Return whether the node has no lease and no leader contact for PARTITIONED_SECONDS (rule 9)."""
    return seconds_without_leader(status, now) >= PARTITIONED_SECONDS


def staleness_seconds(status: LeaseStatus, now: float, txn: ReadTxnView) -> float | None:
    """Return an upper bound on the staleness of an unconfirmed read, in seconds (rule 9).

    The read includes every write that was acknowledged at least that long ago. Return None if no bound is known, or if
    a later read could return older data. That could happen if this transaction does not match the status, or if a
    restart would lose part of the state that it read.
    """
    if (
        status.last_confirmed_at == NEVER
        or not txn_matches_status(status, txn)
        or not is_confirmed_and_durable(status, txn)
    ):
        return None
    return max(0.0, now - status.last_confirmed_at)


def staleness_after_sync(last_confirmed: tuple[float, int], now: float, txn: ReadTxnView) -> float | None:
    """Return the same bound as `staleness_seconds`, for a reader that makes the state durable by itself.

    `last_confirmed` is the time and the index of any earlier confirmation of this node.
    """
    confirmed_at, confirmed_index = last_confirmed
    if confirmed_at == NEVER or txn.applied < confirmed_index:
        return None
    return max(0.0, now - confirmed_at)


def is_confirmed_and_durable(status: LeaseStatus, txn: ReadTxnView) -> bool:
    """Return whether the transaction has the last confirmed index and read only durable state (rule 9)."""
    return status.confirmed_index <= txn.applied <= status.durable
