"""Changes to the method, path, query, headers and framing of a request."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

from tests.differential.flows import READ, TAGS, Change
from tests.differential.wire import Request

READS = ("ping", "list", "get manifest", "get blob", "status")
PUTS = ("put image", "put index")
CHUNKS = ("patch", "finish")
BODIES = (*CHUNKS, "post blob", *PUTS)
DELETES = ("delete manifest", "delete blob")
ALL = (*READS, *BODIES, *DELETES, "start", "mount", "cancel")
UNKNOWN_DIGEST = "sha256:" + "1" * 64


@dataclass(frozen=True)
class Mutation:
    """A change to any of the given steps. One that `is_raw` would be refused or undone by the test proxy."""

    name: str
    steps: Sequence[str]
    change: Change
    is_raw: bool = False


def _fill(template: str, request: Request) -> str:
    """Replace the placeholders in the value of a header or parameter."""
    first, stop = request.offset, request.offset + len(request.body)
    media_type = dict(request.headers).get("Content-Type", "")
    values = {"first": first, "second": first + 1, "last": stop - 1, "stop": stop, "length": len(request.body)}
    values_of_text = {"digest": request.digest, "other": UNKNOWN_DIGEST, "type": media_type, "TYPE": media_type.upper()}
    return template.format(**values, **values_of_text, long="x" * 600)


def _headers(name: str, steps: Sequence[str], *values: str | tuple[str, ...]) -> Iterator[Mutation]:
    """Yield a mutation that sets the header to each value. A tuple has one value for each line."""

    def change(lines: Sequence[str], request: Request) -> Request:
        return request.with_header(name, *(_fill(line, request) for line in lines))

    for value in values:
        lines = (value,) if isinstance(value, str) else value
        description, is_raw = (
            " | ".join(lines)[:80] if lines else "absent",
            len(lines) > 1 or name == "Content-Encoding",
        )
        yield Mutation(f"{name}: {description}", steps, partial(change, lines), is_raw)


def _queries(steps: Sequence[str], *queries: str, instead_of: str = "") -> Iterator[Mutation]:
    """Yield a mutation that adds each query, after it has removed the parameter `instead_of`."""

    def change(query: str, request: Request) -> Request:
        kept = [pair for pair in request.query.split("&") if pair.partition("=")[0] != instead_of]
        return replace(request, query="&".join(kept)).with_parameters(_fill(query, request))

    prefix = f"query instead of {instead_of}" if instead_of else "query"
    return (Mutation(f"{prefix} {query}", steps, partial(change, query)) for query in queries)


def _set(name: str, steps: Sequence[str], **fields: object) -> Mutation:
    return Mutation(name, steps, lambda request: replace(request, **fields))  # type: ignore[arg-type]


def _path(name: str, pattern: str, replacement: str | Callable[[re.Match[str]], str]) -> Mutation:
    return Mutation(f"path {name}", ALL, lambda each: replace(each, path=re.sub(pattern, replacement, each.path)))


def _edit(name: str, steps: Sequence[str], old: bytes, new: bytes, *, chunked: bool = False) -> Mutation:
    def change(request: Request) -> Request:
        return replace(request, edits=(*request.edits, (old, new)), chunked=request.chunked or chunked)

    return Mutation(name, steps, change, is_raw=True)


def _to_first_url(request: Request) -> Request:
    return request.at(request.first_url).with_parameters(f"digest={request.digest}" if request.method == "PUT" else "")


def _methods_and_sequences() -> Iterator[Mutation]:
    yield _set("method HEAD", READS, method="HEAD")
    yield _set("method OPTIONS", ALL, method="OPTIONS")
    yield _set("method POST", (*READS, *CHUNKS, *PUTS), method="POST")
    yield _set("method PUT", ("ping", "start", "patch"), method="PUT")
    yield _set("method PATCH", ("ping", "finish", *PUTS), method="PATCH")
    yield _set("sent twice", (*BODIES, *DELETES, "start", "mount", "cancel"), times=2)
    yield _set("not sent", ("patch",), times=0)
    yield _set("empty body", BODIES, body=b"")
    yield _set("unexpected body", ("get manifest", "get blob", "start", "mount", "cancel", *DELETES), body=b"{}")
    yield Mutation("first Location", (*CHUNKS, "status"), _to_first_url)


def _paths() -> Iterator[Mutation]:
    yield _path("with a trailing slash", "$", "/")
    yield _path("without a trailing slash", "/$", "")
    yield _path("with a double slash at the start", "^/", "//")
    yield _path("with a double slash after v2", "^/v2/", "/v2//")
    yield _path("with double slashes everywhere", "/", "//")
    yield _path("with a . segment", "^/v2/", "/v2/./")
    yield _path("with a .. segment", "^/v2/", "/v2/x/../")
    yield _path("with an escaped slash", "^(/v2/[^/]+)/", r"\1%2F")
    yield _path("with an escaped colon", ":", "%3A")
    yield _path("with an escaped s", "s", "%73")
    yield _path("with an escaped v2", "^/v2", "/%762")
    yield _path("with an escaped underscore", "_", "%5f")
    yield _path("with an upper-case digest", "(?<=sha256:).*", lambda match: match[0].upper())
    yield _path("with another digest", "sha256:.*", UNKNOWN_DIGEST)


def _parameters() -> Iterator[Mutation]:
    yield from _queries(ALL, "ns=docker.io", "&&x&=&", "x=%ff", "x=%zz", "x=1;y=2")
    numbers = ("", "0", "1", "2", "4", "002", "1000", "100000", "9" * 30, "-1", "%2B2", "1.5", "all", "2&n=2", "2&n=3")
    yield from _queries(["list"], *(f"n={number}" for number in numbers))
    names = ("", "docker", "e", "~", READ, "0%2Fb", "%00", "%ff", "{long}", "docker&last=oci")
    yield from _queries(["list"], *(f"last={name}" for name in names))
    digests = ("digest=", "digest={other}", "digest=sha256:0", "digest=md5:" + "0" * 32, "digest={digest}")
    yield from _queries(["start", "mount", "patch", "finish"], *digests)
    yield from _queries(["post blob", "finish"], "", *digests[:-1], instead_of="digest")
    yield Mutation("query with an escaped colon", BODIES, lambda it: replace(it, query=it.query.replace(":", "%3A")))
    yield from _queries(["start"], "digest-algorithm=sha512", "digest-algorithm=md5", "digest-algorithm=")
    yield from _queries(["start", "post blob"], "mount=&from=", "mount={other}&from=0/a", "from=0/a")
    yield from _queries(["mount"], "mount={digest}", "mount={other}", "from=0/a", "from=0/c", "from=")
    yield from _queries(["mount"], "", "mount=", "mount=x", "mount={other}", instead_of="mount")
    sources = ("", "from=", "from=0%2Fa", "from=absent", "from=A", "from=/0/a", "from=example.com:5000/0/a")
    yield from _queries(["mount"], *sources, instead_of="from")
    yield from _queries(PUTS, "tag=", "tag=extra", "tag=-invalid")


def _content_headers() -> Iterator[Mutation]:
    units = ("", "bytes ", "bytes=", "Bytes ")
    yield from _headers("Content-Range", CHUNKS, *(unit + "{first}-{last}" for unit in units), "", "nonsense", ())
    totals = ("bytes {first}-{last}/*", "bytes {first}-{last}/{stop}", "{first}-{last}/{length}", "bytes */{stop}")
    yield from _headers("Content-Range", CHUNKS, *totals, "bytes */*", "{first}-", "bytes={first}-")
    yield from _headers("Content-Range", CHUNKS, "{first}-{stop}", "{second}-{stop}", "0-{last}", "{last}-{first}")
    yield from _headers("Content-Range", ("start", "post blob", *PUTS), "0-0", "nonsense")
    types = ("", "{type}; charset=utf-8", "{type};", "{TYPE}", "application/json", "text/plain", "nonsense", "*/*")
    yield from _headers("Content-Type", ("start", *BODIES), *types, (), ("{type}", "{type}"), "{type}, {type}")
    yield from _headers("Content-Type", PUTS, *TAGS.values(), ("{type}", "application/json"), ("{type}", "a/b"))
    yield from _headers("Content-Encoding", BODIES, "identity", "gzip")
    yield from _headers("Docker-Content-Digest", BODIES, "{other}")


def _read_headers() -> Iterator[Mutation]:
    accepted = ("", "*/*", "application/json", "text/html", "nonsense", *TAGS.values())
    yield from _headers(
        "Accept",
        ["get manifest"],
        (),
        tuple(TAGS.values()),
        *accepted,
        ",".join(f"{name};q=0" for name in TAGS.values()),
    )
    yield from _headers("Accept", ("ping", "list", "get blob", "start", *PUTS), "text/html")
    yield from _headers("Accept-Encoding", READS, "gzip", "identity;q=0")
    single = ("0-0", "10-19", "990-", "-10", "-5000", "0-5000", "0-", "1000-", "-0", "0-" + "9" * 18)
    several = ("0-9,20-29", "20-29,0-9", "0-9,5-14", "0-9,,20-29,", "0-9,5000-", "0-,0-")
    ranges = (*single, *several, "19-10", "", "a-b", "+1-+5", " 1 - 5", "0-9,a")
    yield from _headers("Range", ["get blob"], *(f"bytes={each}" for each in ranges), "", "0-9", "items=0-9")
    yield from _headers("Range", ["get blob"], ("bytes=0-9", "bytes=20-29"))
    for name, starts in (("ascending", range(0, 1000, 5)), ("descending", range(995, 0, -5))):
        value = "bytes=" + ",".join(f"{start}-{start + 1}" for start in starts)
        yield replace(next(_headers("Range", ["get blob"], value)), name=f"Range: many {name}")
    yield from _headers("Range", ("list", "get manifest", *CHUNKS), "bytes=0-9", "bytes=5000-")


def _conditions() -> Iterator[Mutation]:
    tags = ('"{digest}"', "{digest}", 'W/"{digest}"', '"{other}"', '"{other}", "{digest}"', "*", '"x"', "")
    for name in ("If-Match", "If-None-Match"):
        yield from _headers(name, ("get manifest", "get blob", "put image", *DELETES), *tags)
        yield from _headers(name, ("list", "start", *CHUNKS), "*")
    for name in ("If-Modified-Since", "If-Unmodified-Since"):
        yield from _headers(name, ("get manifest", "get blob", "put image"), "Sat, 01 Jan 2000 00:00:00 GMT", "x")
    for condition in _headers("If-Range", ["get blob"], *tags[:4], ""):
        yield replace(condition, change=partial(_with_range, condition.change))


def _with_range(change: Change, request: Request) -> Request:
    return change(request).with_header("Range", "bytes=10-19")


def _to_http_1_0(request: Request) -> Request:
    return replace(request, edits=(*request.edits, (b" HTTP/1.1\r", b" HTTP/1.0\r")), chunked=False)


def _framing() -> Iterator[Mutation]:
    some = ("get manifest", "get blob", "start", "finish", "put image")
    yield _set("chunked", ALL, chunked=True)
    yield from _headers("Expect", ("get blob", "start", *BODIES), "100-continue", "100-Continue")
    yield from _headers("Authorization", some, "Basic Og==", "Bearer x", "")
    yield from _headers("X-Forwarded-Proto", some, "http")
    yield _edit("no Content-Length", ("start", "mount", "finish"), b"Content-Length: 0\r\n", b"")
    yield _edit("padded Content-Length", BODIES, b"Content-Length: ", b"Content-Length:  00")
    yield _edit("repeated Content-Length", ["start"], b"Content-Length: 0", b"Content-Length: 0\r\nContent-Length: 0")
    yield _edit("chunked with Content-Length", some, b"\r\nHost", b"\r\nContent-Length: 5\r\nHost", chunked=True)
    yield _edit("chunked in upper case", some, b": chunked", b": Chunked", chunked=True)
    yield _edit("chunked with a space", some, b": chunked", b": chunked ", chunked=True)
    yield _edit("chunk extension", some, b"\n0\r\n\r\n", b"\n0;a=b\r\n\r\n", chunked=True)
    yield _edit("trailer", some, b"\n0\r\n\r\n", b"\n0\r\nX-Sum: 1\r\n\r\n", chunked=True)
    yield Mutation("HTTP/1.0", some, _to_http_1_0, is_raw=True)
    yield _edit("absolute URL", some, b" /v2/", b" http://127.0.0.1/v2/")
    yield _edit("empty query", ("get manifest", "start"), b" HTTP/1.", b"? HTTP/1.")
    yield _edit("fragment", ("get manifest", "start"), b" HTTP/1.", b"?x#y HTTP/1.")
    yield _edit("unescaped query", ("list", "start"), b" HTTP/1.", '?x="é|{}" HTTP/1.'.encode())
    yield _edit("long URL", ["get manifest"], b" HTTP/1.", b"?%b HTTP/1." % (b"x" * 9000))
    yield _edit("many parameters", ["list"], b" HTTP/1.", b"?%b HTTP/1." % (b"x&" * 200))
    yield _edit("lower-case method", ("ping", "get blob"), b"GET ", b"get ")
    yield _edit("bare line feed", some, b"\r\nHost", b"\nHost")
    headers = {
        "folded header": b"X-Note: a\r\n b",
        "non-ASCII header": b"User-Agent: \xe9\xff",
        "upgrade to h2c": b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAMAAABk",
        "long token": b"Authorization: Bearer " + b"x" * 12_000,
        "huge header": b"Cookie: " + b"x" * 70_000,
        "many headers": b"\r\n".join([b"X-Note: a"] * 120),
    }
    yield from (_edit(name, some, b"\r\nHost", b"\r\n%b\r\nHost" % lines) for name, lines in headers.items())


REQUEST_MUTATIONS = (
    *_methods_and_sequences(),
    *_paths(),
    *_parameters(),
    *_content_headers(),
    *_read_headers(),
    *_conditions(),
    *_framing(),
)
