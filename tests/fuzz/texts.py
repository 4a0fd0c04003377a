"""The fuzz targets for texts that users write: READMEs, patterns, ranges, and the values of parameters."""

from __future__ import annotations

import base64
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from html.parser import HTMLParser

import msgspec

from consensus.model import globs
from consensus.model.platforms import parse_platform, runnable_platforms
from consensus.state.commands.base import MAX_TIME_MS
from node.api.oci.ranges import parse_content_range, parse_ranges
from node.errors import InvalidRequest
from node.features.external.imports.harbor.patterns import InexactPattern, repository_globs
from node.features.identity.audit import query as audit
from node.features.lifecycle.repositories.readme import render_readme
from node.features.lifecycle.usage.periods import parse_month
from node.features.security.scanning.search.packages import PackageFilter
from node.features.security.scanning.suppression.products import parse_package
from node.http.errors import MalformedRequest, RangeUnsatisfiable
from node.registry.headers import parse_time
from node.units import parse_duration, parse_size
from tests.support.harbor import semantics

_SAFE_TAG = re.compile("a|p|h[2-6]|em|strong|s|code|pre|blockquote|ul|ol|li|hr|br|table|thead|tbody|tr|th|td")
_NAMES = ("a", "b", "ab", "aba", "a-b", "a.b", "a/b", "b/a", "a/a/b", "ab/b/a/b")
_BLOB_BYTES = 1000


class _HtmlChecker(HTMLParser):
    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        assert _SAFE_TAG.fullmatch(tag), tag
        for name, value in attrs:
            assert (tag, name) in (("a", "href"), ("a", "rel"), ("ol", "start"))
            assert name != "href" or re.match("(?i)https?://|mailto:", value or ""), value

    def handle_comment(self, data: str) -> None:
        raise AssertionError("a comment could hide the rest of the page")


def fuzz_readme(data: bytes) -> None:
    """Check with another parser that the HTML has only harmless elements, attributes and links."""
    _HtmlChecker().feed(render_readme(data.decode(errors="replace")))


def readme_seeds() -> Iterator[bytes]:
    """Yield each construct of Markdown, and common attacks."""
    yield from (
        b"# a\nb\n==",
        b"> 3. *a* **b** ~~c~~\n> - `d`",
        b"```x\na\n```",
        b"|a|b|\n|:-|-:|\n|c|d|",
        b"<!-- a -->",
    )
    yield from (b'[a](https://b "c")', b"[a]\n\n[a]: java&#115;cript:b", b"![<b>[a](x)](//c)", b"[<http://a>](b)")
    yield from (b"<script>a</script>", b"<a@b.c>", b"[a](http://xn--a.\xc3\xa9/%ff)")


def fuzz_pattern(data: bytes) -> None:
    """Check that a pattern of Harbor, translated to globs, matches the same names as in a model of Harbor."""
    pattern = data[:24].decode(errors="replace")
    try:
        translated = repository_globs(pattern)
    except InexactPattern:
        return
    if re.fullmatch(r"([a-z*?/.-]|\{[a-z*?,.-]*\}|\[(a-[a-z]|[a-z])+\])*", pattern):  # The syntax that the model knows.
        for name in _NAMES:
            assert globs.matches(translated, name) == semantics.matches(pattern, name), (pattern, name)


def pattern_seeds() -> Iterator[bytes]:
    """Yield each kind of wildcard in each position."""
    return iter(b"a * ** a/** **/b a/**/b a*a ?b {a,b}/* [a-b]* a**b {a/b,b}".split())


def fuzz_parameter(data: bytes) -> None:
    """Check that each parser of a header or a parameter raises only its own error, and returns a value in range."""
    text = data.decode(errors="replace")
    with suppress(RangeUnsatisfiable):
        ranges = parse_ranges(text, _BLOB_BYTES)
        assert all(0 <= part.start < part.stop <= _BLOB_BYTES for part in ranges)
        assert sum(part.stop - part.start for part in ranges) <= _BLOB_BYTES
    with suppress(MalformedRequest):
        chunk = parse_content_range(text, 10)
        assert chunk is None or chunk.length == 10
    with suppress(ValueError):
        assert 0 <= parse_duration(text) < float("inf")
    with suppress(ValueError):
        assert parse_size(text) >= 0
    with suppress(ValueError):
        platform = parse_platform(text)
        assert runnable_platforms(platform)[0] == platform
    with suppress(ValueError):
        first, last = parse_month(text)
        assert first == last.replace(day=1)

    assert 0 <= (parse_time(text) or 0) <= MAX_TIME_MS
    with suppress(InvalidRequest):
        assert abs(audit.parse_time(text, "since", 0)) < 2**63
    with suppress(InvalidRequest):
        cursor = audit._parse_cursor(base64.urlsafe_b64encode(zlib.compress(data)).decode())
        assert 0 <= cursor.end_ms < 2**63


def parameter_seeds() -> Iterator[bytes]:
    """Yield a valid value for each parser."""
    yield from (
        b"bytes=0-1,5-,-3",
        b"0-9",
        b"bytes 5-14/*",
        b"1h30m",
        b"1.5GiB",
        b"linux/arm64/v9.1",
        b"2026-02",
        b"last",
    )
    yield from (b"2026-01-31T12:00:00.5Z", b"0001-01-01T00:00:00+01:00", b"9999-12-31T23:59:59-01:00")
    yield msgspec.msgpack.encode([1, {"eu": {"pulls": [1, 2]}}])


def fuzz_package(data: bytes) -> None:
    """Check package URLs and searches. Given `VERSION BOUND`, no version is both below and above the bound."""
    text = data[:300].decode(errors="replace")
    package = parse_package(text)
    assert package.type or package.name == text
    with suppress(InvalidRequest):
        PackageFilter.parse(text).accepts_name("org.a:b")

    version, _, bound = text.partition(" ")
    with suppress(InvalidRequest):
        searches = [PackageFilter.parse(f"a{operator}{bound}") for operator in "<>"]
        for kind in ("deb", "rpm", "apk", "pypi", "npm", "maven", "golang", "gem", "nuget"):
            results = [search.accepts_version(kind, version) for search in searches]
            assert results != [True, True] or bound.startswith("=")


def package_seeds() -> Iterator[bytes]:
    """Yield package URLs, searches, and versions of each scheme."""
    yield from (b"pkg:deb/debian/a@1%3A2?arch=all&upstream=b#c", b"pkg:npm/%40a/b@1", b"pkg:maven/a/b", b"ab*>=2,<3")
    yield from (b"1:2.0+dfsg-1 2.0~a", b"1.0_p1-r2 1.0", b"1!2.0rc1 2.0p1", b"1.0.0-a.1 1.0.0", b"go1.2rc1 v1.2.0")
    yield from (b"1-RELEASE 1.sp", b"1^a-1.el9 1")
