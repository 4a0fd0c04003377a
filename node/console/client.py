"""The console's client of the management API and the token endpoint. Its requests do not leave the process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from starlette.types import ASGIApp, Message, Scope

from consensus.model.names import RepositoryName
from node.access import LoginTooOld
from node.console.wording import input_name
from node.management.operation import PREFIX, Operation
from node.schemas.api import ApiRequest, ErrorDetail, ErrorResponse
from node.schemas.base import Schema
from node.schemas.revocations import UNCONFIRMED_HEADER, parse_unconfirmed

# The browser's headers that identify the client. With them, the API treats the request as if the browser had sent it.
_PASSED_HEADERS = (b"host", b"origin", b"forwarded", b"x-forwarded-", b"x-real-ip", b"user-agent")


class Refusal(Exception):
    """The API or the console has refused a request. `status` is the HTTP status."""

    def __init__(self, status: int, *problems: ErrorDetail | str) -> None:
        self.status = status
        self.problems = [
            ErrorDetail("INVALID", problem) if isinstance(problem, str) else problem for problem in problems
        ]
        super().__init__("; ".join(problem.message for problem in self.problems))

    @property
    def needs_login(self) -> bool:
        """Whether the request could succeed after a new login."""
        return self.status == 401 or any(problem.code == LoginTooOld.code for problem in self.problems)


@contextmanager
def showing_at(form_input: str, *fields: str) -> Iterator[None]:
    """Let the problems of some `fields` of a request or a resource appear at the input that has filled them."""
    try:
        yield
    except Refusal as refusal:
        problems = [
            msgspec.structs.replace(problem, field=form_input) if input_name(problem.field) in fields else problem
            for problem in refusal.problems
        ]
        raise Refusal(refusal.status, *problems) from refusal


class SessionTokens(msgspec.Struct, frozen=True):
    """A response of the token endpoint. `expires_in` is the lifetime of the access token in seconds."""

    access_token: str
    expires_in: int
    refresh_token: str = ""


class ConsoleClient:
    """A client that acts for the browser request `scope`. Its methods raise Refusal if a response is an error.

    Attributes:
        authorization: The Authorization header that is sent, or "".
        before_change: Is awaited before each operation that is neither a read nor a dry run.
        stale_seconds: The greatest age of a response that a region without a quorum has marked as stale, or None.
        unconfirmed_members: The members that have not confirmed a revocation by this client.
    """

    def __init__(self, app: ASGIApp, scope: Scope, request_id: str) -> None:
        self.authorization = ""
        self.before_change: Callable[[], Awaitable[None]] | None = None
        self.stale_seconds: int | None = None
        self.unconfirmed_members = set[str]()
        self._app = app
        self._scope = scope
        self._headers = [(name, value) for name, value in scope["headers"] if name.startswith(_PASSED_HEADERS)]
        self._headers.append((b"x-request-id", request_id.encode()))

    async def call[Q: ApiRequest, R: Schema](self, operation: Operation[Q, R], request: Q) -> R:
        """Run an operation.

        Raises:
            InvalidName: the request's repository is malformed.
        """
        fields = msgspec.to_builtins(request)
        path = operation.path
        for name in operation.path_parameters:
            value = fields.pop(name)
            if name == "repository":
                RepositoryName.parse(value)
            elif not value or "/" in value or not value.isprintable():  # The path could match another operation.
                raise Refusal(400, ErrorDetail("INVALID", f"the {name} is missing, or has a slash", name))
            path = path.replace(f"{{{name}}}", value, 1)

        is_change = operation.method != "GET" and not getattr(request, "dry_run", False)
        if is_change and self.before_change:
            await self.before_change()

        if operation.has_body:
            content = await self._send(operation.method, path, body=msgspec.json.encode(fields))
        else:
            content = await self._send(operation.method, path, query=urlencode(fields))
        return msgspec.json.decode(content, type=operation.response_type)

    async def get(self, path: str, query: Mapping[str, str]) -> dict[str, Any]:
        """Return the JSON object at a path below /api/v1/, for a caller that does not know the operation."""
        content = await self._send("GET", f"{PREFIX}/{path}", query=urlencode(query))
        return msgspec.json.decode(content, type=dict[str, Any])

    async def log_in(self, username: str, password: str) -> SessionTokens:
        """Log in with a password or a key, and return the tokens that a browser may keep."""
        tokens = await self.request_tokens("password", username=username, password=password)
        is_key = tokens.refresh_token == password  # A key is its own refresh token.
        return msgspec.structs.replace(tokens, refresh_token="") if is_key else tokens

    async def request_tokens(self, grant_type: str, **fields: str) -> SessionTokens:
        """Log in or renew a login, and use the new access token from now on."""
        form = {"grant_type": grant_type, "scope": "registry:api:*", "access_type": "offline", **fields}
        content = await self._send("POST", "/token", body=urlencode(form).encode())
        tokens = msgspec.json.decode(content, type=SessionTokens)
        self.authorization = f"Bearer {tokens.access_token}"
        return tokens

    async def _send(self, method: str, path: str, *, query: str = "", body: bytes = b"") -> bytes:
        content_type = b"application/x-www-form-urlencoded" if path == "/token" else b"application/json"
        headers = [*self._headers, (b"content-type", content_type)]
        if self.authorization:
            headers.append((b"authorization", self.authorization.encode()))
        target = {"path": path, "raw_path": quote(path).encode(), "query_string": query.encode()}
        scope = {**self._scope, **target, "method": method, "headers": headers}

        incoming = asyncio.Queue[Message]()
        sent = list[Message]()
        incoming.put_nowait({"type": "http.request", "body": body})

        async def send(message: Message) -> None:
            sent.append(message)

        # A task of its own keeps the context variables of this request apart from those of the others.
        await asyncio.ensure_future(self._app(scope, incoming.get, send))
        start, *body_parts = sent
        content = b"".join(part.get("body", b"") for part in body_parts)

        received = dict(start["headers"])
        self.unconfirmed_members |= parse_unconfirmed(received.get(UNCONFIRMED_HEADER.encode(), b"").decode())
        if age := received.get(b"meridian-stale"):
            self.stale_seconds = max(int(age), self.stale_seconds or 0)
        if start["status"] >= 400:
            errors = msgspec.json.decode(content, type=ErrorResponse).errors
            is_logged_in = errors[0].code == LoginTooOld.code  # With 401, the reason would be lost in a redirect.
            raise Refusal(403 if is_logged_in else start["status"], *errors)
        return content
