"""Tests for parsing a request's headers, query, body and pagination parameters."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.api.oci.pagination import PageRequest, next_link, parse_page
from node.http.errors import ClientClosedRequest, MalformedRequest
from node.http.request import DISCONNECTED, Request


def request(query: bytes = b"", *headers: tuple[bytes, bytes], messages: list[dict[str, Any]] | None = None) -> Request:
    scope = {"type": "http", "method": "GET", "path": "/a b", "query_string": query, "headers": headers}

    async def receive() -> Any:
        return (messages or []).pop(0)

    async def send(message: Any) -> None:
        raise BrokenPipeError

    return Request(scope, receive, send)


def test_headers_are_looked_up_and_decoded_as_latin_1() -> None:
    http_request = request(b"", (b"accept", b"a"), (b"x", b"\xe9"), (b"accept", b"b"))
    assert http_request.header_lines(b"accept") == ["a", "b"]
    assert http_request.header_lines(b"range") == []
    assert (http_request.header(b"x"), http_request.header(b"range")) == ("é", None)


def test_path_is_percent_encoded_when_raw_path_is_absent() -> None:
    assert request().path == b"/a%20b"


@pytest.mark.parametrize(
    ("query", "found"),
    [
        (b"x=1", ["1"]),
        (b"x=1&y=2&x=3", ["1", "3"]),
        (b"x=a+b%2Bc%20d", ["a+b+c d"]),
        (b"x", [""]),
        (b"%78=1", ["1"]),
        (b"x=1=2", ["1=2"]),
        (b"x=%", ["%"]),
        (b"x=%00", ["\0"]),
        (b"", []),
        (b"&&&", []),
        (b"%ff=x&y=%ff&x=1", ["1"]),
    ],
)
def test_query_parameters_are_decoded(query: bytes, found: list[str]) -> None:
    assert request(query).parameters("x") == found


@pytest.mark.parametrize("query", [b"x=%ff", b"x=\xff", b"x=%ed%a0%80", b"&" * 128, b"x=1&x=2"])
def test_malformed_query_is_rejected(query: bytes) -> None:
    with pytest.raises(MalformedRequest):
        request(query).parameter("x")


@given(st.binary(max_size=60))
def test_any_query_parses_or_is_malformed(query: bytes) -> None:
    with suppress(MalformedRequest):
        assert request(query).parameter("x") is None or query


@pytest.mark.parametrize(("text", "length"), [(b"0", 0), (b"12", 12), (b"9" * 18, int("9" * 18))])
def test_content_length_is_parsed(text: bytes, length: int) -> None:
    assert request(b"", (b"content-length", text)).content_length == length


@pytest.mark.parametrize("text", [b"", b"-1", b"+1", b"1_0", b"1.0", b"9" * 19, "\u0661".encode()])
def test_malformed_content_length_is_rejected(text: bytes) -> None:
    with pytest.raises(MalformedRequest):
        _ = request(b"", (b"content-length", text)).content_length


@pytest.mark.parametrize(
    ("headers", "has_body"),
    [([], False), ([(b"content-length", b"0")], False), ([(b"content-length", b"1")], True)]
    + [([(b"transfer-encoding", b"chunked")], True)],
)
def test_has_body_follows_framing_headers(headers: list[tuple[bytes, bytes]], has_body: bool) -> None:
    assert request(b"", *headers).has_body == has_body


async def test_body_chunks_are_yielded_once_and_counted() -> None:
    first = {"type": "http.request", "body": b"ab", "more_body": True}
    http_request = request(messages=[first, {"type": "http.request", "body": b"c"}])
    assert [chunk async for chunk in http_request.chunks()] == [b"ab", b"c"]
    assert [chunk async for chunk in http_request.chunks()] == []
    assert (http_request.bytes_in, http_request.body_read) == (3, True)


async def test_disconnect_raises_client_closed_request() -> None:
    http_request = request(messages=[{"type": "http.disconnect"}])
    with pytest.raises(ClientClosedRequest):
        _ = [chunk async for chunk in http_request.chunks()]
    with pytest.raises(ClientClosedRequest):
        await http_request.send({"type": "http.response.start"})


@pytest.mark.parametrize(
    ("query", "page"),
    [
        (b"n=3&last=x", PageRequest(3, "x")),
        (b"n=0", PageRequest(0, None)),
        (b"n=" + b"0" * 30 + b"7", PageRequest(7, None)),
        (b"n=1000000&last=", PageRequest(1_000_000, None)),
    ],
)
def test_pagination_parameters_are_parsed(query: bytes, page: PageRequest) -> None:
    assert parse_page(request(query)) == page
    assert page.is_limited


@pytest.mark.parametrize("query", [b"", b"n=", b"last=x"])
def test_page_without_a_number_is_unlimited(query: bytes) -> None:
    assert not parse_page(request(query)).is_limited


def test_next_page_link_is_percent_encoded() -> None:
    name, value = next_link("/v2/a/referrers/x", 5, "sha256:0", artifactType='a/b+c">,\r\n')
    assert name == b"link"
    assert value == b'</v2/a/referrers/x?n=5&last=sha256:0&artifactType=a/b%2Bc%22%3E%2C%0D%0A>; rel="next"'


async def test_disconnect_cancels_a_block_only_while_it_runs() -> None:
    http_request = request()
    left = asyncio.get_running_loop().create_future()
    http_request.scope[DISCONNECTED] = lambda: left
    with pytest.raises(TimeoutError):
        async with http_request.cancel_on_disconnect():
            raise TimeoutError

    async with http_request.cancel_on_disconnect():
        left.set_result(None)
    await asyncio.sleep(0)

    with pytest.raises(ClientClosedRequest):
        async with http_request.cancel_on_disconnect():
            await asyncio.Event().wait()
