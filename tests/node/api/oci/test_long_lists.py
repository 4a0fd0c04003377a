"""Tests for lists of tags and repositories that are longer than one batch, and are therefore streamed."""

from __future__ import annotations

import asyncio
import hashlib
import json
import socket
import tracemalloc
from collections.abc import Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path

import apsw
import httpx
import pytest

from consensus.model.names import Digest, RepositoryName, Tag
from consensus.state.commands.manifests import MoveTags, TagMove
from node.access import ALL_REPOSITORIES, Action, Caller
from node.errors import StateUnconfirmed
from node.http.request import Message
from node.http.server import HttpServer
from tests.support.gateway.node import InProcessNode, in_process_node, raw_connection, serving
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

PATH = "/v2/a/tags/list"
TAGS = [f"v{number:04}" for number in range(1001)]


async def create_tags(node: InProcessNode, names: Sequence[str]) -> None:
    digest = Digest.parse(await node.push_image("a", "*"))
    for start in range(0, len(names), 1000):
        moves = (TagMove(RepositoryName("a"), Tag(name), None, digest) for name in names[start : start + 1000])
        await node.proposer.propose(MoveTags(tuple(moves), "test"))


async def get_on_socket(node: InProcessNode, request_line: str) -> tuple[bytes, bytes]:
    """Return the head of the response, and everything else that the server sends until it closes the connection."""
    async with serving(node) as port, raw_connection(port) as (reader, writer):
        writer.write(f"{request_line}\r\nHost: here\r\nConnection: close\r\n\r\n".encode())
        head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 200 ")
    return head, body


async def test_whole_list_is_returned_without_n(node: InProcessNode) -> None:
    await create_tags(node, TAGS)
    response = await node.client.get(PATH)
    assert (response.json(), response.links) == ({"name": "a", "tags": TAGS}, {})
    assert response.headers["content-type"] == "application/json"
    assert node.recorder.finished[-1].bytes_out == len(response.content)
    head, body = await get_on_socket(node, f"GET {PATH} HTTP/1.0")
    assert (b"transfer-encoding" in head, body) == (False, response.content)
    head, body = await get_on_socket(node, f"HEAD {PATH} HTTP/1.1")
    assert (b"content-length" in head, body) == (False, b"")


@pytest.mark.slow
@pytest.mark.parametrize("query", [b"", b"n=100000"])
async def test_memory_does_not_grow_with_the_list(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch, query: bytes
) -> None:
    async def tags(_: RepositoryName, after: str | None, limit: int) -> list[str]:
        first = int(after or -1) + 1
        return [str(number).zfill(128) for number in range(first, min(first + limit, 100_000))]

    received, held_bytes = hashlib.sha256(), []

    async def send(message: Message) -> None:
        received.update(message.get("body", b""))
        held_bytes.append(tracemalloc.get_traced_memory()[0])

    monkeypatch.setattr(node.registry, "tags", tags)  # Creating so many tags would take too long.
    scope = {"type": "http", "method": "GET", "path": PATH, "query_string": query, "headers": []}
    tracemalloc.start()
    try:
        await node.app(scope, asyncio.Future, send)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()
    assert max(held_bytes) < 150_000  # A client that stops reading holds this much.
    expected = {"name": "a", "tags": await tags(RepositoryName("a"), None, 10**6)}
    assert received.digest() == hashlib.sha256(json.dumps(expected, separators=(",", ":")).encode()).digest()


async def test_client_that_stops_reading_holds_little_memory(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def endless_tags(_: RepositoryName, after: str | None, limit: int) -> list[str]:
        return ["x" * 128] * limit

    monkeypatch.setattr(node.registry, "tags", endless_tags)
    server, listener = HttpServer(node.app, node.config.limits), socket.create_server(("127.0.0.1", 0))
    await server.start(listener)
    try:
        async with raw_connection(listener.getsockname()[1]) as (_, writer):
            writer.transport.pause_reading()  # type: ignore[attr-defined]
            writer.write(f"GET {PATH} HTTP/1.1\r\nHost: here\r\n\r\n".encode())
            await until(lambda: any(each.writer.is_full for each in server.connections))
            assert sum(each.transport.get_write_buffer_size() for each in server.connections) < 40_000
        await until(lambda: node.recorder.finished)
    finally:
        await server.drain(5)
    assert node.recorder.finished[-1].status == 499


class EvenRepositoriesOnly(Caller):
    """A caller that has no access to the repositories whose names end in an odd digit."""

    def allows(self, action: Action, repositories: str = ALL_REPOSITORIES) -> bool:
        return repositories != ALL_REPOSITORIES and repositories[-1] not in "13579"

    def authorize_registry(self, action: Action) -> None:
        """Everyone may request the catalog."""


@pytest.mark.parametrize("batch_size", [1, 2, 3])
async def test_every_combination_of_n_and_last_returns_its_page(data_dir: Path, batch_size: int) -> None:
    names = ["b0", "b1", "b11", "b13", "b15", "b2", "b4", "b5", "b6", "b8", "b9"]
    async with in_process_node(data_dir) as node:
        await create_tags(node, names)
        await asyncio.gather(*(node.push_image(name, "v1") for name in names))
    lists = (PATH, "tags", names), ("/v2/_catalog", "repositories", ["a", "b0", "b2", "b4", "b6", "b8"])
    async with in_process_node(data_dir, caller=EvenRepositoriesOnly(), limits={"page_size": batch_size}) as node:
        for (path, key, listed), limit, last in product(lists, (None, *range(13)), ("", "b3", *names)):
            response = await node.client.get(path, params={"n": limit, "last": last})
            rest = [name for name in listed if name > last]
            assert response.json()[key] == rest[:limit], response.url
            link = f"{path}?n={limit}&last={rest[limit - 1]}" if limit and len(rest) > limit else None
            assert response.links.get("next", {}).get("url") == link, response.url


@pytest.mark.parametrize("error", [StateUnconfirmed("no leader"), apsw.IOError("disk I/O error")])
async def test_failure_midway_never_gives_a_valid_list(
    node: InProcessNode, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    await create_tags(node, TAGS)
    read_tags = node.registry.tags

    async def fail_after_first_batch(repository: RepositoryName, after: str | None, limit: int) -> list[str]:
        if after:
            raise error
        return await read_tags(repository, after, limit)

    monkeypatch.setattr(node.registry, "tags", fail_after_first_batch)
    async with serving(node) as port, httpx.AsyncClient(trust_env=False, verify=False, timeout=60) as client:
        with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
            await client.get(f"http://127.0.0.1:{port}{PATH}")
    with suppress(ConnectionResetError):  # In HTTP/1.0, only the unfinished JSON shows the failure.
        assert (await get_on_socket(node, f"GET {PATH} HTTP/1.0"))[1].endswith(b'"v0999"')


async def test_list_that_is_emptied_midway_is_valid(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    batches = iter([["a", "b"], []])

    async def tags(*_: object) -> list[str]:
        return next(batches)

    async with in_process_node(data_dir, limits={"page_size": 1}) as node:
        monkeypatch.setattr(node.registry, "tags", tags)
        assert (await node.client.get(PATH)).json() == {"name": "a", "tags": []}
