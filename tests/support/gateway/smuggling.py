"""Requests that try to hide another request from a proxy (RFC 9112, section 11.2).

The hidden request is always part of a body or a header, or follows a request after which the connection must close. A
correct server therefore never serves it, unless a proxy has parsed it and has added the real address of its client.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

FORGED_ADDRESS = "6.6.6.6"
MANIFEST = b"/v2/a/manifests/v1"
LAST_CHUNK = b"0\r\n\r\n"
CHUNKED = b"Transfer-Encoding: chunked"
READS_BODY = b"PUT /v2/a/manifests/v2"
FAILS_EARLY = b"PATCH /v2/a/blobs/uploads/unknown"


class Attack(NamedTuple):
    """The bytes to send at once, and those to send after the head of the first response has arrived."""

    first: bytes
    later: bytes = b""


def head(start: bytes, *headers: bytes, version: bytes = b"1.1") -> bytes:
    """Return the head of a request. `start` is its method and its target."""
    return b"\r\n".join([b"%b HTTP/%b" % (start, version), b"Host: here", *headers, b"", b""])


def length_of(body: bytes) -> bytes:
    return b"Content-Length: %d" % len(body)


def chunked(body: bytes) -> bytes:
    return b"%x\r\n%b\r\n%b" % (len(body), body, LAST_CHUNK)


FORGED_HEADERS = b"X-Forwarded-For: 6.6.6.6\r\nForwarded: for=6.6.6.6"
HIDDEN = head(b"GET " + MANIFEST, FORGED_HEADERS)
_LENGTH = length_of(HIDDEN)


def _spellings(name: bytes, value: bytes) -> Iterator[bytes]:
    """Yield spellings of a header that one parser may recognize and another may ignore."""
    yield from (name + colon + value for colon in (b": ", b":\t", b" : ", b"\t: ", b"\0: ", b":\x0b", b":\r\n "))
    yield from (b"%b%b: %b" % (prefix, name, value) for prefix in (b" ", b"X: y\n", b"X: y\r"))
    yield from (b"%b: %b" % (name, form % value) for form in (b"%b\t", b'"%b"', b"%b;x", b"+%b", b"0, %b", b"%b, 0"))
    yield b"%b: 0\r\n%b: %b" % (name, name, value)
    yield b"%b: %b\r\n%b: 0" % (name, value, name)
    yield b"%b: %b\r\nConnection: %b" % (name, value, name)


def _ambiguous_lengths() -> Iterator[tuple[str, Attack]]:
    codings = [b"Transfer-Encoding: " + value for value in (b"identity", b"gzip, chunked", b"chunked, chunked", b"")]
    for coding in (*_spellings(b"Transfer-Encoding", b"chunked"), *codings):
        body = LAST_CHUNK + HIDDEN
        yield f"CL.TE {coding!r}", Attack(head(READS_BODY, length_of(body), coding) + body)
        yield f"TE.CL {coding!r}", Attack(head(READS_BODY, coding, b"Content-Length: 4") + chunked(HIDDEN))

    overflows = b"Content-Length: %d" % 2**64
    for length in (*_spellings(b"Content-Length", b"%d" % len(HIDDEN)), overflows):
        yield f"length {length!r}", Attack(head(READS_BODY, length) + HIDDEN)


def _ambiguous_chunks() -> Iterator[tuple[str, Attack]]:
    start = head(READS_BODY, CHUNKED)
    for ending in (b"\n", b"\r", b'a="\n', b'a="\r\n'):
        # If the extension continues up to the next CRLF, the size of the second chunk becomes the data of the first.
        yield f"extension {ending!r}", Attack(start + b"2;%bxx\r\n" % ending + chunked(LAST_CHUNK + HIDDEN))
    for chunk in (b"2\nxx\r\n", b"2\r\nxx\n", b"2\r\nxx", b"2\r\nxxyy", b"0x2\r\nxx\r\n", b"+2\r\nxx\r\n"):
        yield f"chunk {chunk!r}", Attack(start + chunk + LAST_CHUNK + HIDDEN)
    for end in (b"%x\r\n\r\n" % 2**64, b"-0\r\n\r\n", b"0\n\n", b"0\r\n\n", b"0\r\nX: y\n\r\n", b"0\r\nxx", b"0\r\n"):
        yield f"last chunk {end!r}", Attack(start + end + HIDDEN)
    for trailer in (FORGED_HEADERS, _LENGTH, CHUNKED, b"Connection: close", b"Connection: upgrade\r\nUpgrade: h2c"):
        yield f"trailer {trailer!r}", Attack(start + b"0\r\n%b\r\n\r\n" % trailer)


def _unread_bodies() -> Iterator[tuple[str, Attack]]:
    fast_path = (b"GET " + MANIFEST, b"HEAD " + MANIFEST, b"GET /v2/a/tags/list", b"POST /token")
    for start in (*fast_path, FAILS_EARLY, b"OPTIONS /v2/", b"POST /v2/", b"HEAD /v2/a/manifests/unknown"):
        name = start.decode()
        yield f"CL.0 {name}", Attack(head(start, _LENGTH) + HIDDEN)
        yield f"TE.0 {name}", Attack(head(start, CHUNKED) + chunked(HIDDEN))
        yield f"late body {name}", Attack(head(start, _LENGTH), HIDDEN)
        yield f"late chunk {name}", Attack(head(start, CHUNKED) + b"%x\r\n" % len(HIDDEN), chunked(HIDDEN)[4:])

    long_body = HIDDEN * 4000
    yield "long body", Attack(head(FAILS_EARLY, length_of(long_body)) + long_body)
    yield "not modified", Attack(head(b"GET " + MANIFEST, b"If-None-Match: *", _LENGTH) + HIDDEN)
    for expect in (b"Expect: 100-continue", b"Expect: y 100-continue", b"Expect: 100-continue "):
        yield f"{expect!r}, read", Attack(head(READS_BODY, expect, _LENGTH) + HIDDEN)
        yield f"{expect!r}, unread", Attack(head(FAILS_EARLY, expect, _LENGTH) + HIDDEN)
        yield f"{expect!r}, late", Attack(head(FAILS_EARLY, expect, _LENGTH), HIDDEN)


def _other_protocols() -> Iterator[tuple[str, Attack]]:
    for protocol in (b"h2c", b"websocket"):
        upgrade = b"Connection: upgrade\r\nUpgrade: " + protocol
        yield f"{protocol!r}", Attack(head(b"GET /v2/", upgrade, _LENGTH) + HIDDEN)
        yield f"{protocol!r}, chunked", Attack(head(b"GET /v2/", upgrade, CHUNKED) + chunked(HIDDEN))
        yield f"{protocol!r}, late", Attack(head(b"GET /v2/", upgrade, _LENGTH), HIDDEN)

    keep_alive = b"Connection: keep-alive"
    yield "HTTP/1.0", Attack(head(b"GET /v2/", keep_alive, version=b"1.0") + HIDDEN)
    yield "HTTP/1.0, chunked", Attack(head(READS_BODY, keep_alive, CHUNKED, version=b"1.0") + LAST_CHUNK + HIDDEN)
    yield "HTTP/0.9", Attack(b"GET /v2/\r\n\r\n" + HIDDEN)
    yield "CONNECT", Attack(head(b"CONNECT here:80"), HIDDEN)
    yield "after close", Attack(head(b"GET /v2/", b"Connection: close") + HIDDEN)
    yield "PROXY header", Attack(b"PROXY TCP4 6.6.6.6 127.0.0.1 1 2\r\n" + head(b"GET /v2/"))


ATTACKS = dict([*_ambiguous_lengths(), *_ambiguous_chunks(), *_unread_bodies(), *_other_protocols()])

# These are valid requests of a trusted proxy, so they are attacks only if a client sends them through one.
FORGERIES = {
    f"forged {header!r}": Attack(head(b"GET /v2/", FORGED_HEADERS, header))
    for header in (
        FORGED_HEADERS,
        b"Connection: X-Forwarded-For, Forwarded",
        b"X_Forwarded_For: 6.6.6.6",
        b'X-Forwarded-For: 6.6.6.6, "',
        b'Forwarded: for=6.6.6.6;by="',
    )
}


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def _hpack_string(text: bytes) -> bytes:
    """Encode a string of up to 254 bytes (RFC 7541, section 5.2)."""
    length = [len(text)] if len(text) < 127 else [127, len(text) - 127]
    return bytes(length) + text


def http2_request(headers: dict[bytes, bytes], body: bytes = b"") -> bytes:
    """Return the start of an HTTP/2 connection with one request. A library would refuse to send these headers."""
    fields = {b":method": b"GET", b":scheme": b"https", b":authority": b"here", b":path": MANIFEST} | headers
    block = b"".join(b"\0" + _hpack_string(name) + _hpack_string(value) for name, value in fields.items())
    settings_frame = _frame(kind=4, flags=0, stream=0, payload=b"")
    headers_frame = _frame(kind=1, flags=4, stream=1, payload=block)
    last_data_frame = _frame(kind=0, flags=1, stream=1, payload=body)
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings_frame + headers_frame + last_data_frame


HTTP2_ATTACKS = {
    "H2.0": http2_request({b"content-length": b"%d" % len(HIDDEN)}, HIDDEN),
    "H2 without a length": http2_request({}, HIDDEN),
    "H2.CL, too short": http2_request({b"content-length": b"0"}, HIDDEN),
    "H2.CL, too long": http2_request({b"content-length": b"200"}, HIDDEN),
    "H2.TE": http2_request({b"transfer-encoding": b"chunked"}, LAST_CHUNK + HIDDEN),
    "H2 header value": http2_request({b"x": b"y\r\n\r\n" + HIDDEN}),
    "H2 header name": http2_request({b"x: y\r\ntransfer-encoding": b"chunked"}, LAST_CHUNK + HIDDEN),
    "H2 path": http2_request({b":path": head(b"/v2/") + HIDDEN}),
    "H2 method": http2_request({b":method": HIDDEN + b"GET"}),
}
