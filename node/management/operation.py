"""The declaration of a management API operation. Its route, its OpenAPI entry and the CLI's request derive from it."""

from __future__ import annotations

import inspect
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Literal, get_type_hints

from node.access import Action
from node.errors import ManagementError
from node.management.services import Services
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

PREFIX = "/api/v1"

Method = Literal["GET", "POST", "PUT", "DELETE"]
EventStream = Callable[[Services, Any], Awaitable[AsyncIterator[bytes]]]


@dataclass(frozen=True, slots=True)
class Operation[Q: ApiRequest, R: Schema]:
    """An HTTP method on a path, which takes a request `Q` and returns a response `R` as JSON.

    The fields of `Q` that `path` names are path parameters. The others form the JSON body of a POST or PUT, and the
    query string of a GET or DELETE.

    Attributes:
        permission: The action that the caller must be allowed, on the path's `repository` if it has one.
        delegated: An action that also admits a caller who has it on only some repositories. The handler must then use
            `Services.caller` to limit what it returns or changes.
        errors: The errors that the handler raises, other than those that any request can cause.
        status: The HTTP status of a successful response.
        stream: The handler for clients that accept `text/event-stream`. It returns the chunks of the response.
        stale_login: Whether a region without a quorum may authenticate the caller of this write from its old state.
            Before it changes anything, the handler must call `Services.reauthenticate` or have another member check.
        is_audited: Whether a write leaves the record `api.called`. If not, the handler records what matters.
    """

    method: Method
    path: str
    handler: Callable[[Services, Q], Awaitable[R]]
    request_type: type[Q]
    response_type: type[R]
    permission: Action
    errors: tuple[type[ManagementError], ...]
    status: int
    stream: EventStream | None
    delegated: Action | None = None
    stale_login: bool = False
    is_audited: bool = True

    @property
    def name(self) -> str:
        """The operation id, which is the name of the handler."""
        return self.handler.__name__

    @property
    def path_parameters(self) -> list[str]:
        """The names of the fields that are part of the path."""
        return re.findall(r"\{(\w+)\}", self.path)

    @property
    def has_body(self) -> bool:
        """Whether the other fields are sent as a JSON body, as opposed to a query string."""
        return self.method in ("POST", "PUT")


def operation[Q: ApiRequest, R: Schema](  # noqa: PLR0913
    method: Method,
    path: str,
    permission: Action,
    *errors: type[ManagementError],
    status: int = 200,
    stream: EventStream | None = None,
    delegated: Action | None = None,
    stale_login: bool = False,
    is_audited: bool = True,
) -> Callable[[Callable[[Services, Q], Awaitable[R]]], Operation[Q, R]]:
    """Declare a handler as the operation at `path` below /api/v1, with the types in its annotations.

    The handler's docstring is published in the OpenAPI document.
    """

    def declare(handler: Callable[[Services, Q], Awaitable[R]]) -> Operation[Q, R]:
        types = get_type_hints(handler)
        _, request = inspect.signature(handler).parameters
        return Operation(
            method=method,
            path=PREFIX + path,
            handler=handler,
            request_type=types[request],
            response_type=types["return"],
            permission=permission,
            errors=errors,
            status=status,
            stream=stream,
            delegated=delegated,
            stale_login=stale_login,
            is_audited=is_audited,
        )

    return declare
