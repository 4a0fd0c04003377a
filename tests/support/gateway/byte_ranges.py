"""Requests several ranges of a blob, and checks the response with the standard library's MIME parser."""

from __future__ import annotations

from collections.abc import Sequence
from email import message_from_bytes
from email.message import Message

import httpx


def range_header(ranges: Sequence[range]) -> dict[str, str]:
    """Return the header that requests the ranges."""
    return {"range": "bytes=" + ",".join(f"{part.start}-{part.stop - 1}" for part in ranges)}


def range_sets(size_bytes: int) -> list[list[range]]:
    """Return distant, adjacent, unordered, overlapping and large ranges of a blob of at least 1 MB."""
    middle = size_bytes // 2
    return [
        [range(100), range(900_000, 900_100)],
        [range(10, 20), range(20, 30), range(31, 32)],
        [range(size_bytes - 1, size_bytes), range(middle, middle + 5), range(1)],
        [range(100), range(50, 150), range(50, 150)],
        [range(1, middle), range(middle + 1, middle + 2), range(middle + 200_000, size_bytes)],
    ]


def check_parts(response: httpx.Response, content: bytes, ranges: Sequence[range]) -> None:
    """Assert that the response has one part for each of the ranges of `content`, in the same order."""
    assert (response.status_code, "content-range" in response.headers) == (206, False)
    assert int(response.headers["content-length"]) == len(response.content)
    message = message_from_bytes(
        f"Content-Type: {response.headers['content-type']}\r\n\r\n".encode() + response.content
    )
    assert (message.get_content_type(), message.defects) == ("multipart/byteranges", [])
    for part, expected in zip(message.get_payload(), ranges, strict=True):
        assert isinstance(part, Message)
        assert part["content-type"] == "application/octet-stream"
        assert part["content-range"] == f"bytes {expected.start}-{expected.stop - 1}/{len(content)}"
        assert part.get_payload(decode=True) == content[expected.start : expected.stop]
