"""The names that are kept for nodes which have received a certificate."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from consensus.model.members import Membership
from consensus.state.read.cluster import get_membership
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock

RESERVATION_MS = 10 * 60 * 1000


class Reservation(msgspec.Struct, frozen=True):
    """A name that is kept for a node which has received a certificate: its key's hash and that certificate's start."""

    key: str
    not_before: int
    until_ms: int

    def holds(self, name: str, membership: Membership) -> bool:
        """Return whether the reservation has not expired, and its certificate has not been revoked."""
        return self.until_ms > clock.cluster_ms() and not membership.is_revoked(name, self.not_before)


RESERVATIONS = InternalKind("JoinReservation", Reservation)  # By the reserved name of the member.


def read_reservations(txn: ReadTxn) -> dict[str, Reservation]:
    """Return all reservations by name. One that a fast clock has written counts as expired."""
    reservations = {}
    for stored in list_resources(txn, RESERVATIONS.name):
        reservation = RESERVATIONS.decode(stored.spec)
        is_extended = clock.is_future(stored.time_ms, clock.cluster_ms())
        reservations[stored.name] = replace(reservation, until_ms=0) if is_extended else reservation
    return reservations


def joining_names(txn: ReadTxn) -> set[str]:
    """Return the names of the nodes that have just received a certificate, and are not members yet."""
    membership = get_membership(txn)
    if membership is None:
        return set()
    reserved = {name for name, reservation in read_reservations(txn).items() if reservation.holds(name, membership)}
    return reserved - {member.name for member in membership.members}
