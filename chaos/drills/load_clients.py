"""Simulated clients that push and pull with the requests, the retries and the patience of real ones.

`Containerd` follows `core/remotes/docker` of containerd 2.3. `Docker` follows the classic image store of moby 28, in
its package `distribution`. Neither reads `Retry-After`. One instance makes one push or pull.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Container, Iterable
from functools import partial
from typing import ClassVar
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from chaos.drills.load_images import LoadBlob, LoadImage
from chaos.drills.load_transport import NoResponse, Request, Response, Transport
from chaos.harness.images import IMAGE_MANIFEST, digest_of

Account = tuple[str, str]  # A user name and its secret.

_DOWNLOADS = 3
_OCTETS = {"Content-Type": "application/octet-stream"}
_ACCEPT = {"Accept": IMAGE_MANIFEST}


class BadResponse(msgspec.Struct, frozen=True, gc=False):
    """One attempt that did not get the expected response. `status` is 0 if it got none, or a damaged one."""

    client: str
    method: str
    subject: str
    status: int
    detail: str
    wait_seconds: float = 0.0
    has_retry_after: bool = False

    def __str__(self) -> str:
        return f"{self.client} {self.method} {self.subject}: {self.status or 'no response'} {self.detail}"


class TransferFailed(Exception):
    """The client has given up, after the attempt in `cause`."""

    def __init__(self, cause: BadResponse) -> None:
        super().__init__(cause)
        self.cause = cause


class LoadClient(ABC):
    """The steps that both clients share. `bad_responses` has every failed attempt, including those that it repeated."""

    name: ClassVar[str]
    user_agent: ClassVar[str]

    def __init__(self, transport: Transport, image: LoadImage, account: Account | None = None) -> None:
        self.bad_responses: list[BadResponse] = []
        self._transport = transport
        self._image = image
        self._account = account
        self._root = f"/v2/{image.repository}"
        self._actions = "pull"
        self._authorization = ""
        self._login_lock = asyncio.Lock()

    async def push(self) -> str:
        """Push the image, and return the `Warning` header of its manifest or "". Raises TransferFailed."""
        self._actions = "pull,push"
        await self._prepare_manifest()
        target = f"{self._root}/manifests/{self._image.tag}"
        request = Request("manifest", "PUT", target, {"Content-Type": IMAGE_MANIFEST}, self._image.manifest)
        response = await self._call(request, {201})
        return response.headers.get("warning", "")

    async def pull(self) -> None:
        """Pull the image, and check the size of each blob. Raises TransferFailed."""
        manifests = f"{self._root}/manifests"
        await self._call(Request("manifest", "HEAD", f"{manifests}/{self._image.tag}", _ACCEPT), {200})
        await self._call(Request("manifest", "GET", f"{manifests}/{digest_of(self._image.manifest)}", _ACCEPT), {200})
        await _for_each(self._image.blobs, self._download, _DOWNLOADS)

    @abstractmethod
    async def _prepare_manifest(self) -> None:
        """Send the requests of a push that precede the manifest."""

    @abstractmethod
    async def _send(self, request: Request, expected: Container[int]) -> Response:
        """Send a request with the client's patience, and with its retries for single requests."""

    @abstractmethod
    async def _request_token(self, realm: str, query: dict[str, str], account: Account) -> Response:
        """Ask the token service for a token."""

    async def _attempt(self, request: Request, expected: Container[int]) -> Response:
        headers = {"User-Agent": self.user_agent, **request.headers}
        if self._authorization and request.subject != "token":
            headers["Authorization"] = self._authorization
        try:
            response = await self._transport.send(replace(request, headers=headers))
        except NoResponse as error:
            raise self._failure(request, Response(0, body=str(error).encode())) from error
        if response.status not in expected:
            raise self._failure(request, response)
        return response

    def _failure(self, request: Request, response: Response) -> TransferFailed:
        detail = response.body[:400].decode(errors="replace").strip()
        timing = (response.wait_seconds, "retry-after" in response.headers)
        self.bad_responses.append(
            BadResponse(self.name, request.method, request.subject, response.status, detail, *timing)
        )
        return TransferFailed(self.bad_responses[-1])

    async def _call(self, request: Request, expected: set[int]) -> Response:
        """Send a request. After a challenge, log in and send it again."""
        if self._account is None:
            return await self._send(request, expected)

        used = self._authorization
        response = await self._send(request, expected | {401})
        if response.status != 401:
            return response
        async with self._login_lock:
            if self._authorization == used:
                await self._log_in(response, self._account)
        return await self._send(request, expected)

    async def _log_in(self, challenge: Response, account: Account) -> None:
        header = challenge.headers.get("www-authenticate", "")
        if not header.startswith("Bearer"):
            self._authorization = _basic(account)
            return

        parameters = dict(re.findall(r'(\w+)="([^"]*)"', header))
        scope = f"repository:{self._image.repository}:{self._actions}"
        query = {"service": parameters.get("service", ""), "scope": scope}
        response = await self._request_token(parameters["realm"], query, account)
        fields = json.loads(response.body)
        self._authorization = f"Bearer {fields.get('access_token') or fields['token']}"

    async def _download(self, blob: LoadBlob) -> None:
        request = Request("blob", "GET", f"{self._root}/blobs/{blob.digest}")
        response = await self._call(request, {200})
        if response.size_bytes != blob.size_bytes:
            raise self._failure(request, Response(0, body=b"the body has the wrong size"))

    async def _has_blob(self, blob: LoadBlob) -> bool:
        response = await self._call(Request("blob", "HEAD", f"{self._root}/blobs/{blob.digest}"), {200, 404})
        return response.status == 200

    async def _start_upload(self) -> str:
        response = await self._call(Request("upload", "POST", f"{self._root}/blobs/uploads/"), {202})
        return response.headers["location"]


class Containerd(LoadClient):
    """Uploads all blobs at once, each in one PUT. It never pauses, and waits 30 s for the headers of a response."""

    name = "containerd"
    user_agent = "containerd/v2.3.0"
    HEADER_SECONDS = 30.0
    TRIES = 5

    async def _prepare_manifest(self) -> None:
        await _for_each(self._image.blobs, self._upload, len(self._image.blobs))
        await self._call(Request("manifest", "HEAD", f"{self._root}/manifests/{self._image.tag}", _ACCEPT), {200, 404})

    async def _upload(self, blob: LoadBlob) -> None:
        if await self._has_blob(blob):
            return
        location = await self._start_upload()
        headers = {**_OCTETS, "Content-Length": str(blob.size_bytes)}
        await self._call(Request("upload", "PUT", _with_digest(location, blob), headers, blob), {201})

    async def _send(self, request: Request, expected: Container[int]) -> Response:
        request = replace(request, header_seconds=self.HEADER_SECONDS)
        previous_status = 0
        for _ in range(self.TRIES - 1):
            try:
                return await self._attempt(request, expected)
            except TransferFailed as error:
                status = error.cause.status
                is_new_server_error = status in (500, 503, 504) and status != previous_status
                if status not in (408, 429) and not is_new_server_error:
                    raise
                previous_status = status
        return await self._attempt(request, expected)

    async def _request_token(self, realm: str, query: dict[str, str], account: Account) -> Response:
        form = {"grant_type": "password", "client_id": "containerd-client", "username": account[0]}
        body = urlencode({**query, **form, "password": account[1]}).encode()
        headers = {"Content-Type": "application/x-www-form-urlencoded; charset=utf-8"}
        return await self._attempt(Request("token", "POST", realm, headers, body, self.HEADER_SECONDS), {200})


class Docker(LoadClient):
    """Uploads five layers at a time and then the config. It learns the digest of a new layer only while it sends it.

    It repeats the whole transfer of a layer after a server error or a broken connection, but not after a 429. It never
    repeats the upload of the config or a request for a manifest. Only the ping and the token have a time limit.
    """

    name = "docker"
    user_agent = (
        "docker/28.2.2 go/go1.24.3 git-commit/45873be kernel/6.1.0 os/linux arch/amd64 "
        r"UpstreamClient(Docker-Client/28.2.2 \(linux\))"
    )
    LOGIN_SECONDS = 15.0
    PAUSES_SECONDS = (5, 10, 15, 20)
    UPLOADS = 5

    async def pull(self) -> None:
        """Pull the image, and check the size of each blob. Raises TransferFailed."""
        await self._ping()
        await super().pull()

    async def _prepare_manifest(self) -> None:
        await self._ping()
        await _for_each(self._image.layers, partial(self._with_retries, self._upload), self.UPLOADS)
        if not await self._has_blob(self._image.config):
            await self._upload(self._image.config)

    async def _ping(self) -> None:
        response = await self._attempt(Request("ping", "GET", "/v2/", header_seconds=self.LOGIN_SECONDS), {200, 401})
        if response.status == 401 and self._account:
            await self._log_in(response, self._account)

    async def _upload(self, blob: LoadBlob) -> None:
        location = await self._start_upload()
        patched = await self._call(Request("upload", "PATCH", location, _OCTETS, blob), {202})
        await self._call(Request("upload", "PUT", _with_digest(patched.headers["location"], blob)), {201})
        await self._call(Request("blob", "HEAD", f"{self._root}/blobs/{blob.digest}"), {200})

    async def _download(self, blob: LoadBlob) -> None:
        await self._with_retries(super()._download, blob)

    async def _with_retries(self, transfer: Callable[[LoadBlob], Awaitable[None]], blob: LoadBlob) -> None:
        for pause_seconds in self.PAUSES_SECONDS:
            try:
                return await transfer(blob)
            except TransferFailed as error:
                if 400 <= error.cause.status < 500:
                    raise
            await asyncio.sleep(pause_seconds)
        return await transfer(blob)

    async def _send(self, request: Request, expected: Container[int]) -> Response:
        return await self._attempt(request, expected)

    async def _request_token(self, realm: str, query: dict[str, str], account: Account) -> Response:
        target = f"{realm}?{urlencode({**query, 'account': account[0]})}"
        headers = {"Authorization": _basic(account)}
        return await self._attempt(Request("token", "GET", target, headers, None, self.LOGIN_SECONDS), {200})


async def _for_each(blobs: Iterable[LoadBlob], transfer: Callable[[LoadBlob], Awaitable[None]], at_once: int) -> None:
    """Transfer the blobs, a few at a time. The first failure ends the other transfers."""
    remaining = iter(blobs)

    async def work() -> None:
        for blob in remaining:
            await transfer(blob)

    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(at_once):
                group.create_task(work())
    except* TransferFailed as failures:
        raise failures.exceptions[0] from None


def _basic(account: Account) -> str:
    return f"Basic {base64.b64encode(':'.join(account).encode()).decode()}"


def _with_digest(location: str, blob: LoadBlob) -> str:
    return f"{location}{'&' if '?' in location else '?'}digest={blob.digest}"
