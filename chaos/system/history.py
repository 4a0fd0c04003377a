"""Everything that a run records for its validation. Times are seconds since the start of the run."""

from __future__ import annotations

from ipaddress import IPv6Address
from typing import Literal

import msgspec

_FIRST_ADDRESS = IPv6Address("2001:db8::")
_UNKNOWN_STATUSES = (0, 429, 503, 507)

WriteKind = Literal[
    "push",
    "sign",
    "promote",
    "rollback",
    "rename",
    "delete-tag",
    "delete-image",
    "delete-repository",
    "set-rule",
]
CallKind = Literal[
    WriteKind,
    "pull",
    "pull-blob",
    "list",
    "find-blob",
    "mount",
    "upload",
    "continue-upload",
    "corrupt-upload",
]


class Call(msgspec.Struct, omit_defaults=True):
    """One request and its response.

    Attributes:
        digest: The image that the call concerns, also if it transfers one of that image's blobs.
        source: The repository from which a promotion or a mount copies.
        value: The digest in If-Match, the new name of a rename, the value of the rule `tag`, or the type of signature.
        prepared: The start of the earliest call on which this one relies, such as the first upload of a push.
        status: The HTTP status, or 0 without a response.
        result: The digest of the returned manifest, or the listed tags with spaces between them.
        stale: The value of Meridian-Stale, in seconds.
    """

    kind: CallKind
    repository: str = ""
    tag: str = ""
    digest: str = ""
    source: str = ""
    value: str = ""
    account: str = ""
    member: str = ""
    number: int = 0
    prepared: float = 0.0
    start: float = 0.0
    end: float = 0.0
    status: int = 0
    result: str = ""
    error: str = ""
    stale: float | None = None

    @property
    def address(self) -> str:
        """The client address that only this call reports, by which its events are recognized."""
        return str(_FIRST_ADDRESS + self.number)

    @property
    def is_ok(self) -> bool:
        """Whether the call was acknowledged."""
        return 200 <= self.status < 300

    @property
    def is_unknown(self) -> bool:
        """Whether the call may take effect at any time after its start, or never."""
        return self.status in _UNKNOWN_STATUSES

    def __str__(self) -> str:
        return msgspec.json.encode(self).decode()


class Event(msgspec.Struct, frozen=True, omit_defaults=True):
    """An event, as the management API returns it. The events of one log entry have the same `index`."""

    cursor: str
    index: int
    type: str
    time: str = ""
    actor: str = ""
    address: str = ""
    repository: str = ""
    tag: str = ""
    digest: str = ""
    resource: str = ""
    detail: str = ""
    other_repository: str = ""


class FaultPeriod(msgspec.Struct):
    """The time from the injection of a fault until the cluster has recovered. `end` is None until then."""

    kind: str
    member: str
    start: float
    end: float | None = None

    def overlaps(self, start: float, end: float) -> bool:
        """Return whether the period overlaps another."""
        return self.start <= end and (self.end is None or start <= self.end)


class SystemHistory(msgspec.Struct):
    """The record of a run.

    Attributes:
        complete_until: The time before which every acknowledged change is in `events`.
        deliveries: The cursors of the events that each webhook has accepted, in the order of their arrival.
        published: The digests that each tag has had in the upstream, oldest first.
        mirrored: The repository and the digest of each image that the mirror has tagged in its target.
    """

    calls: list[Call] = []
    events: list[Event] = []
    faults: list[FaultPeriod] = []
    complete_until: float = 0.0
    deliveries: dict[str, list[int]] = {}
    published: dict[str, list[str]] = {}
    mirrored: list[tuple[str, str]] = []
