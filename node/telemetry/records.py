"""The record types that other packages pass to telemetry: metadata reads and requests."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from opentelemetry.trace import Span


class ReadRecord(Protocol):
    """A finished metadata read."""

    @property
    def mode(self) -> str:
        """The read mode, from a small fixed set of values."""


@dataclass(slots=True)
class RequestRecord:
    """An HTTP request that a gateway has finished serving."""

    request_id: str
    method: str  # Exactly as the client sent it.
    route: str  # The name of the matched route, never the request path.
    status: int  # 499 if the client disconnected first.
    seconds: float  # From receiving the request headers to sending the last byte of the response.
    bytes_in: int
    bytes_out: int
    repository: str  # "" if the request has none. Used only in the access log.
    client: str  # The client's address.
    span: Span | None = None  # None unless the request is sampled. The observer ends it.
