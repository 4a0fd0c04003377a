"""The messages between a gateway and the node's queue of uploads."""

from __future__ import annotations

from typing import NamedTuple

import msgspec


class PlaceKey(NamedTuple):
    """The owner of a place in the queue. `client` stands for an address, a caller and its token."""

    share: str
    repository: str
    client: str


class Arrived(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A new upload has begun to wait.

    Attributes:
        number: Identifies the request within its gateway.
        connection: The client's port.
        backlogs: The names of the backlogs to which the upload would add.
    """

    number: int
    place: PlaceKey
    connection: int
    backlogs: frozenset[str]


class Left(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A waiting request has been refused, or its client has disconnected."""

    number: int


class Progressed(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """An upload has started without waiting, or has been completed, so further uploads may continue its push."""

    place: PlaceKey
    connection: int


class ManifestArrived(msgspec.Struct, frozen=True, array_like=True, tag=True):
    """A push needs no more uploads."""

    place: PlaceKey


Event = Arrived | Left | Progressed | ManifestArrived


class Report(msgspec.Struct, frozen=True, array_like=True):
    """A gateway's events since its last report, and its current state.

    Attributes:
        uploads: The number of its uploads that count against the limit.
        turns_received: The number of turns in all the updates that it has received from this queue.
        delay_seconds: The recent delay of its event loop.
        full_backlogs: The names of its backlogs that are full.
    """

    events: list[Event]
    uploads: int
    turns_received: int
    delay_seconds: float
    full_backlogs: frozenset[str]


class Update(msgspec.Struct, frozen=True, array_like=True):
    """The numbers of a gateway's requests whose turn has come, and whether any upload still waits on the node."""

    turns: list[int]
    has_waiters: bool
