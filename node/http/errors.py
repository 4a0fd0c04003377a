"""HTTP-level request errors. `node.api.oci.errors` maps each one to a response.

RequestError
├── RouteUnknown            no endpoint matches the path
├── MethodNotAllowed        the endpoint does not support the method
├── MalformedRequest        a header or parameter is invalid
│   ├── MalformedRange      Content-Range is invalid
│   ├── LengthMismatch      Content-Range and Content-Length disagree
│   └── TooManyParameters   the request has too many parameters or tags
├── MalformedTag            the tag is invalid, so no manifest can have it
├── BodyTimeout             the body took too long overall, although it never stalled
├── RangeUnsatisfiable      the range contains no byte of the blob
├── ClientLimitExceeded     a per-client limit has been reached; retry
└── Overloaded              this node cannot serve the request now; retry, or use another one
ClientClosedRequest         the connection closed, so no response can be sent
"""

from __future__ import annotations

from collections.abc import Iterable

from consensus.errors import InvalidName

CLIENT_CLOSED_REQUEST = 499  # The status in logs and metrics after ClientClosedRequest.


class RequestError(Exception):
    """Base class of request errors. The message is sent to the client."""


class RouteUnknown(RequestError):
    """No endpoint matches the path."""


class MethodNotAllowed(RequestError):
    """The endpoint does not support the method. The response lists the supported methods."""

    def __init__(self, method: str, allowed: Iterable[str]) -> None:
        super().__init__(f"method {method[:20]} is not allowed on this endpoint. Allowed: {', '.join(allowed)}")


class MalformedRequest(RequestError):
    """A header or parameter is invalid, or contradicts another one."""


class MalformedRange(MalformedRequest):
    """Content-Range does not have the form `<first>-<last>`."""


class LengthMismatch(MalformedRequest):
    """Content-Range and Content-Length specify different lengths."""


class TooManyParameters(MalformedRequest):
    """The request has too many query parameters, or too many `tag` parameters."""


class MalformedTag(RequestError):
    """A read or delete specifies an invalid tag. `invalid` is the parse error."""

    def __init__(self, invalid: InvalidName) -> None:
        super().__init__(str(invalid))
        self.invalid = invalid


class BodyTimeout(RequestError):
    """A body that is buffered in memory was not received within its deadline."""


class RangeUnsatisfiable(RequestError):
    """The requested range is outside the blob, which is `size_bytes` long."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(f"the requested range is not satisfiable: the blob is {size_bytes} bytes long")
        self.size_bytes = size_bytes


class ClientLimitExceeded(RequestError):
    """The client has reached its limit for a resource of this process."""


class Overloaded(RequestError):
    """This node cannot serve the request now, but another one may."""


class ClientClosedRequest(Exception):
    """The client disconnected before the response was sent."""
