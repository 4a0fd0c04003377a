"""In-memory imitations of Azure Blob Storage and Google Cloud Storage, and of the services that issue their tokens.

They implement the requests that the clients send. Like the real services and unlike the emulators, they may return an
empty page in the middle of a listing, and Google's enforces its limit on the sources of a composite object.
"""

from __future__ import annotations

import asyncio
import base64
import json
import re
import ssl
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from email.utils import formatdate
from threading import Event, Thread
from typing import Any, NamedTuple
from xml.sax.saxutils import escape

import google_crc32c
from aiohttp import web

from consensus.system import clock
from tests.support.waiting import until

BUCKET = "meridian-tests"
ACCOUNT = "devstoreaccount1"
ACCESS_TOKEN = "an-access-token"
FEDERATED_TOKEN = "a-service-account-token"
SERVICE_ACCOUNT = "meridian@project.iam.gserviceaccount.com"
REMOTE_SIGNATURE = b"signed by IAM"


class StoredObject(NamedTuple):
    content: bytes
    written_at: float


class Imitation:
    """A service at `endpoint` with one bucket. Its clock is `ahead_seconds` ahead of this machine's.

    With `has_short_pages`, every other page of a listing is empty, and the others have one object.
    """

    def __init__(self) -> None:
        self.endpoint = ""
        self.objects: dict[str, StoredObject] = {}
        self.ahead_seconds = 0.0
        self.has_short_pages = False
        self.keeps_deleted_objects = False
        self.received_request = Event()
        self.is_paused = False

    async def respond(self, request: web.Request, body: bytes) -> web.Response:
        raise NotImplementedError

    async def handle(self, request: web.Request) -> web.Response:
        self.received_request.set()
        await until(lambda: not self.is_paused)
        response = await self.respond(request, await request.read())
        response.headers["Date"] = formatdate(self.now(), usegmt=True)
        return response

    def now(self) -> float:
        return clock.wall_ms() / 1000 + self.ahead_seconds

    def page(self, names: Iterable[str], prefix: str, token: str, limit: int) -> tuple[list[str], str]:
        """Return a page of names and the next token, which is a flag followed by the last name so far."""
        after = token[1:]
        remaining = sorted(name for name in names if name.startswith(prefix) and name > after)
        if self.has_short_pages and not token.startswith("+"):
            return [], f"+{after}"
        listed = remaining[: 1 if self.has_short_pages else limit]
        return listed, f"-{listed[-1]}" if len(listed) < len(remaining) else ""

    def download(self, name: str, byte_range: str) -> web.Response:
        content = self.objects[name].content
        if not byte_range:
            return web.Response(body=content, headers={"Content-Length": str(len(content))})
        first, last = map(int, byte_range.removeprefix("bytes=").split("-"))
        if first >= len(content):
            return web.Response(status=416)
        content_range = f"bytes {first}-{min(last, len(content) - 1)}/{len(content)}"
        return web.Response(status=206, body=content[first : last + 1], headers={"Content-Range": content_range})


class AzureImitation(Imitation):
    """Azure Blob Storage and Microsoft Entra ID. Signatures are not verified."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks: dict[str, dict[str, bytes]] = {}  # Uncommitted blocks, by blob name and block id.

    async def respond(self, request: web.Request, body: bytes) -> web.Response:
        if request.path.endswith("/oauth2/v2.0/token"):
            if f"client_assertion={FEDERATED_TOKEN}".encode() not in body:
                return web.json_response({"error": "invalid_client", "error_description": "no match"}, status=400)
            return web.json_response({"access_token": ACCESS_TOKEN, "expires_in": 3600, "token_type": "Bearer"})

        authorization = request.headers.get("Authorization", "")
        if not (authorization.startswith("SharedKey") or ACCESS_TOKEN in authorization or "sig" in request.query):
            return _azure_error(403, "AuthenticationFailed")
        if request.query.get("comp") == "userdelegationkey":
            fields = dict.fromkeys(("SignedOid", "SignedTid", "SignedService", "SignedVersion", "Value"), "abcd")
            fields |= dict.fromkeys(("SignedStart", "SignedExpiry"), "2030-01-01T00:00:00Z")
            return _xml(_element("UserDelegationKey", fields))

        container, _, name = request.path.removeprefix(f"/{ACCOUNT}/").partition("/")
        if container != BUCKET:
            return _azure_error(404, "ContainerNotFound")
        if not name:
            return self._list(request)
        if request.method == "PUT":
            return self._put(request, name, body)
        if name not in self.objects:
            return _azure_error(404, "BlobNotFound")
        if request.method == "DELETE":
            del self.objects[name]
            return web.Response(status=202)

        response = self.download(name, request.headers.get("x-ms-range", ""))
        response.headers["Last-Modified"] = formatdate(self.objects[name].written_at, usegmt=True)
        response.headers["x-ms-blob-type"] = "BlockBlob"
        return response

    def _put(self, request: web.Request, name: str, body: bytes) -> web.Response:
        if request.query.get("comp") == "block":
            self.blocks.setdefault(name, {})[request.query["blockid"]] = body
            return web.Response(status=201)
        if request.headers.get("If-None-Match") == "*" and name in self.objects:
            return _azure_error(409, "BlobAlreadyExists")

        if request.query.get("comp") == "blocklist":
            block_ids = re.findall(r"<Latest>(.*?)</Latest>", body.decode())
            blocks = self.blocks.get(name, {})
            if not blocks.keys() >= {*block_ids}:
                return _azure_error(400, "InvalidBlockList")
            body = b"".join(blocks[block_id] for block_id in block_ids)
        self.blocks.pop(name, None)
        self.objects[name] = StoredObject(body, self.now())
        return web.Response(status=201, headers={"ETag": '"1"'})

    def _list(self, request: web.Request) -> web.Response:
        query = request.query
        include = query.get("include", "")
        all_names = {*self.objects, *(self.blocks if "uncommittedblobs" in include else ())}
        names, token = self.page(all_names, query.get("prefix", ""), query.get("marker", ""), int(query["maxresults"]))
        entries = []
        for name in names:
            properties: dict[str, Any] = {"Content-Length": 0, "BlobType": "BlockBlob"}
            if stored := self.objects.get(name):
                properties["Content-Length"] = len(stored.content)
                properties["Last-Modified"] = formatdate(stored.written_at, usegmt=True)
            is_deleted = str("deleted" in include and self.keeps_deleted_objects).lower()
            entries.append(_element("Blob", {"Name": name, "Deleted": is_deleted, "Properties": properties}))

        request_fields = f"<Prefix>{query.get('prefix', '')}</Prefix><MaxResults>{query['maxresults']}</MaxResults>"
        return _xml(
            f'<EnumerationResults ServiceEndpoint="{self.endpoint}" ContainerName="{BUCKET}">{request_fields}'
            f"<Blobs>{''.join(entries)}</Blobs><NextMarker>{token}</NextMarker></EnumerationResults>"
        )


class GcsImitation(Imitation):
    """The JSON API of Google Cloud Storage, the token endpoint, the metadata server and `signBlob`.

    The client has the role `roles/storage.objectUser`, which lacks `storage.buckets.get`
    (https://github.com/iann0036/iam-dataset, `gcp/roles/storage.objectUser.json`). The options for listing deleted
    objects are those of `Bucket.list_blobs` in google-cloud-storage.
    """

    has_versioning = False

    async def respond(self, request: web.Request, body: bytes) -> web.Response:
        path = request.path
        if path == "/" or path.startswith(("/token", "/computeMetadata/")):
            return _google_identity(path)
        if "X-Goog-Signature" in request.query:
            return self.download(path.removeprefix(f"/{BUCKET}/"), "")
        if request.headers.get("Authorization") != f"Bearer {ACCESS_TOKEN}":
            return _google_error(401)
        if path.endswith(f"{SERVICE_ACCOUNT}:signBlob"):
            return web.json_response({"signedBlob": base64.b64encode(REMOTE_SIGNATURE).decode()})

        match = re.fullmatch(rf"(/upload|/download)?/storage/v1/b/{BUCKET}(/o)?/?(.*)", path)
        if match is None:
            return _google_error(404)
        if not match[2]:
            return _google_error(403)
        if request.method == "POST":
            return self._write(request, match[3], body)
        return self._access(request, match[3]) if match[3] else self._list(request)

    def _access(self, request: web.Request, name: str) -> web.Response:
        if name not in self.objects:
            return _google_error(404)
        if request.method == "DELETE":
            del self.objects[name]
            return web.Response(status=204)
        if request.query.get("alt") == "media":
            return self.download(name, request.headers.get("Range", ""))
        return web.json_response(self._resource(name))

    def _write(self, request: web.Request, path: str, body: bytes) -> web.Response:
        if path.endswith("/compose"):
            name = path.removesuffix("/compose")
            sources = [source["name"] for source in json.loads(body)["sourceObjects"]]
            if len(sources) > 32:
                return _google_error(400)
            if not self.objects.keys() >= {*sources}:
                return _google_error(404)
            content = b"".join(self.objects[source].content for source in sources)
        else:
            boundary = body.partition(b"\r\n")[0]
            metadata, content = (part.partition(b"\r\n\r\n")[2][:-2] for part in body.split(boundary)[1:3])
            resource = json.loads(metadata)
            name = resource["name"]
            if base64.b64decode(resource["crc32c"]) != google_crc32c.value(content).to_bytes(4, "big"):
                return _google_error(400)

        if request.query.get("ifGenerationMatch") == "0" and name in self.objects:
            return _google_error(412)
        self.objects[name] = StoredObject(content, self.now())
        return web.json_response(self._resource(name))

    def _list(self, request: web.Request) -> web.Response:
        query = request.query
        deleted = {"name": query.get("prefix", "") + "deleted"}
        if "softDeleted" in query:
            if not self.keeps_deleted_objects:
                return _google_error(400)
            return web.json_response({"items": [deleted | {"softDeleteTime": "2026-01-01T00:00:00.000Z"}]})

        names, token = self.page(
            self.objects, query.get("prefix", ""), query.get("pageToken", ""), int(query["maxResults"])
        )
        page: dict[str, Any] = {"items": [*map(self._resource, names)], "nextPageToken": token}
        if "versions" in query and self.has_versioning and not token:
            page["items"].append(deleted | {"timeDeleted": "2026-01-01T00:00:00.000Z"})
        return web.json_response({name: value for name, value in page.items() if value})

    def _resource(self, name: str) -> dict[str, str]:
        stored = self.objects[name]
        created = datetime.fromtimestamp(stored.written_at, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        return {"name": name, "size": str(len(stored.content)), "timeCreated": created}


def _google_identity(path: str) -> web.Response:
    headers = {"Metadata-Flavor": "Google"}
    if path.endswith("/token"):
        return web.json_response({"access_token": ACCESS_TOKEN, "expires_in": 3600}, headers=headers)
    if "/service-accounts/" in path:
        return web.json_response({"email": SERVICE_ACCOUNT, "scopes": []}, headers=headers)
    return web.Response(text="googleapis.com" if "universe" in path else "project", headers=headers)


def _google_error(status: int) -> web.Response:
    return web.json_response({"error": {"code": status, "message": "the request failed"}}, status=status)


def _azure_error(status: int, code: str) -> web.Response:
    response = _xml(_element("Error", {"Code": code, "Message": "The request failed."}), status)
    response.headers["x-ms-error-code"] = code
    return response


def _element(name: str, value: Any) -> str:
    content = "".join(_element(*child) for child in value.items()) if isinstance(value, dict) else escape(str(value))
    return f"<{name}>{content}</{name}>"


def _xml(text: str, status: int = 200) -> web.Response:
    return web.Response(status=status, text=text, content_type="application/xml")


@contextmanager
def serving[AnyImitation: Imitation](
    imitation: AnyImitation, tls: ssl.SSLContext | None = None
) -> Iterator[AnyImitation]:
    """Run an imitation in its own thread."""
    loop = asyncio.new_event_loop()
    thread = Thread(target=loop.run_forever, daemon=True)
    thread.start()

    async def start() -> web.AppRunner:
        application = web.Application(client_max_size=1 << 30)
        application.router.add_route("*", "/{path:.*}", imitation.handle)
        runner = web.AppRunner(application, shutdown_timeout=0.1, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        imitation.endpoint = f"{'https' if tls else 'http'}://127.0.0.1:{runner.addresses[0][1]}"
        return runner

    runner = asyncio.run_coroutine_threadsafe(start(), loop).result()
    try:
        yield imitation
    finally:
        asyncio.run_coroutine_threadsafe(runner.cleanup(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
