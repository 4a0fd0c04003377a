"""HTTP headers that control and report read consistency.

Request headers:

- `Meridian-Consistency: linearizable` requests a 503 instead of a stale response. Writes never rely on stale reads,
  with or without this header.
- `Meridian-Explain: 1` requests the `Meridian-Explained` header.

Response headers:

- `Meridian-Stale: 17` marks a response that no leader could confirm. The response reflects every write that was
  acknowledged at least 17 seconds ago.
- `Meridian-Index: 4711` is the log index that a stale response reflects.
- `Meridian-Explained: lease` has one item for each read that the request made, as a structured field list (RFC 9651).
  An item is `lease`, `read-index`, `stale` or `refused`.

The items of `Meridian-Explained` have these parameters, which are omitted when they are zero:

- `read-index-ms`: the time spent getting the read index from the leader.
- `stable-wait-ms`: the time spent waiting for the result to be applied everywhere.
- `age-seconds` and `index`: the maximum age and the log index of a stale read.
"""

from __future__ import annotations

from math import ceil

from node.http.errors import MalformedRequest
from node.http.request import Request
from node.http.response import Header
from node.metadata.lease_reads import ReadMode, ReadOptions, ReadTrace, read_options

LINEARIZABLE = "linearizable"

_CONSISTENCY = b"meridian-consistency"
_EXPLAIN = b"meridian-explain"
_READ_METHODS = ("GET", "HEAD")


def parse_read_options(request: Request) -> ReadOptions:
    """Return the read options that follow from the request's method and headers."""
    return ReadOptions(strict=_CONSISTENCY in request.headers, writes=request.method not in _READ_METHODS)


def check_consistency(request: Request) -> None:
    """Validate the Meridian-Consistency header.

    Raises:
        MalformedRequest: the header has an unknown value.
    """
    if request.headers.get(_CONSISTENCY, LINEARIZABLE.encode()) != LINEARIZABLE.encode():
        raise MalformedRequest(f"invalid Meridian-Consistency header: the only supported value is {LINEARIZABLE}")


def consistency_headers(request: Request, options: ReadOptions) -> list[Header]:
    """Return the response headers that describe how the request's reads were served."""
    headers: list[Header] = []
    if stale := [read for read in options.traces if read.mode is ReadMode.STALE]:
        headers.append((b"meridian-stale", b"%d" % ceil(max(read.age_seconds for read in stale))))
        headers.append((b"meridian-index", b"%d" % min(read.index for read in stale)))
    if options.traces and request.headers.get(_EXPLAIN) == b"1":
        headers.append((b"meridian-explained", ", ".join(map(_format_read, options.traces)).encode()))
    return headers


def forbid_later_stale_reads() -> None:
    """Make further stale reads of this request fail, unless the headers that were sent mark the response as stale."""
    if (options := read_options.get()) and all(read.mode is not ReadMode.STALE for read in options.traces):
        options.strict = True


def _format_read(read: ReadTrace) -> str:
    parameters = {
        "read-index-ms": ceil(1000 * read.read_index_seconds),
        "stable-wait-ms": ceil(1000 * read.stable_wait_seconds),
        "age-seconds": ceil(read.age_seconds),
        "index": read.index,
    }
    mode = read.mode.value.replace("_", "-")  # The enum values are metric labels, which use underscores.
    return ";".join([mode, *(f"{name}={value}" for name, value in parameters.items() if value)])
