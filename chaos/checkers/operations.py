"""Operations and histories, and their file format.

A history is stored as JSON lines, so that a violation can be checked again later:

    {"number": 7, "client": "c3", "region": "us", "start": 1.25, "end": 1.27, "kind": "tag", "verb": "put", ...}

All clients share one clock, which counts seconds since the start of the history. An operation with no response or with
a 5xx status is indeterminate (`:info` in Jepsen). An indeterminate write may take effect at any time after its start,
or never. An indeterminate read has no constraints. A refused connection carried no request, so it is not recorded.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

import msgspec

Kind = Literal["tag", "manifest", "blob", "tags"]
Verb = Literal["put", "delete", "get", "list"]

_OK_STATUSES = frozenset({200, 201, 202})
_NOT_FOUND = 404
_PRECONDITION_FAILED = 412


class InvalidHistory(Exception):
    """A file is not a valid history. The message names the invalid line."""


class Operation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One request and its response.

    The request:

    - `name` is a tag, or the digest of a manifest or blob. It is empty for a list.
    - `value` is the digest that a put writes.
    - `if_match` is the digest in If-Match, and `if_absent` stands for `If-None-Match: *`.
    - `after` and `limit` select a page of a list.

    The response:

    - `status` is 0 and `end` is None if there was no response.
    - `response_digest` is the digest of the returned bytes. With status 412, it is the tag's current digest.
    - `header_digest` is the value of Docker-Content-Digest.
    - `blob_digests` are the blobs referenced by the manifest that was written or read.
    - `names` are the tags on a page, and `has_more` is whether another page follows.
    - `stale` (in seconds) and `index` are the values of Meridian-Stale and Meridian-Index.

    `ahead_seconds` is not recorded. `staleness.allow_unstable_writes` sets it for the other checkers.
    """

    number: int
    client: str
    region: str
    start: float
    end: float | None = None
    kind: Kind
    verb: Verb
    repository: str
    name: str = ""
    value: str | None = None
    if_match: str | None = None
    if_absent: bool = False
    after: str = ""
    limit: int = 0
    status: int = 0
    response_digest: str | None = None
    header_digest: str | None = None
    blob_digests: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    has_more: bool = False
    stale: float | None = None
    index: int | None = None
    ahead_seconds: float = 0.0

    @property
    def is_ok(self) -> bool:
        """Whether the operation succeeded."""
        return self.status in _OK_STATUSES

    @property
    def is_not_found(self) -> bool:
        """Whether the response was 404 Not Found."""
        return self.status == _NOT_FOUND

    @property
    def is_conflict(self) -> bool:
        """Whether the response was 412 Precondition Failed."""
        return self.status == _PRECONDITION_FAILED

    @property
    def is_indeterminate(self) -> bool:
        """Whether the result is unknown, because there was no response or its status was not definite."""
        return self.end is None or not (self.is_ok or self.is_not_found or self.is_conflict)

    @property
    def until(self) -> float:
        """The latest time at which the operation can have taken effect. It is infinite if indeterminate."""
        return math.inf if self.is_indeterminate or self.end is None else self.end + self.ahead_seconds

    @property
    def since(self) -> float:
        """The earliest time at which the operation can have taken effect.

        For a stale read, this precedes the start by the reported staleness.
        """
        return self.start - (self.stale or 0.0)

    def __str__(self) -> str:
        """Format the operation as one short line."""
        until = "      ..." if self.end is None else f"{self.end:9.4f}"
        request = [self.verb, self.kind, f"{self.repository}:{abbreviate(self.name)}" if self.name else self.repository]
        if self.value and self.value != self.name:
            request.append(f"= {abbreviate(self.value)}")
        if self.if_match:
            request.append(f"if {abbreviate(self.if_match)}")
        if self.if_absent:
            request.append("if absent")
        if self.verb == "list":
            after = self.after or '""'
            request.append(f"after {after} n={self.limit}")

        return (
            f"{self.start:9.4f} {until}  {self.region:>4} {self.client:<4} {' '.join(request)} -> {self._response_text}"
        )

    @property
    def _response_text(self) -> str:
        if self.is_indeterminate:
            return f"{self.status or 'no response'}"
        response = [str(self.status)]
        if self.response_digest:
            response.append(abbreviate(self.response_digest))
        if self.verb == "list":
            response.append(f"[{' '.join(self.names)}]")
            if self.has_more:
                response.append("...")
        if self.stale is not None:
            response.append(f"stale {self.stale:g} s")
        if self.index is not None:
            response.append(f"index {self.index}")
        return " ".join(response)


History = tuple[Operation, ...]


def abbreviate(name: str | None) -> str:
    """Abbreviate a digest to its first eight hex digits for display. Other names are unchanged."""
    if name is None:
        return "nothing"
    algorithm, colon, digits = name.partition(":")
    return f"{digits[:8]}" if colon else algorithm


def write(path: Path, history: Iterable[Operation]) -> None:
    """Write a history to a file, one operation per line.

    Raises:
        OSError: the file cannot be written.
    """
    path.write_bytes(msgspec.json.Encoder().encode_lines(list(history)))


def read(path: Path) -> History:
    """Read a history from a file.

    Raises:
        InvalidHistory: a line is not a valid operation.
        OSError: the file cannot be read.
    """
    decoder = msgspec.json.Decoder(Operation)
    history = []
    for number, line in enumerate(path.read_bytes().splitlines(), 1):
        try:
            history.append(decoder.decode(line))
        except msgspec.MsgspecError as error:
            raise InvalidHistory(f"{path}, line {number}: {error}") from error
    return tuple(history)
