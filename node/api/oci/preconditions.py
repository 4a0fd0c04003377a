"""If-Match and If-None-Match (RFC 9110, section 13.1). The entity tag of a manifest or blob is its quoted digest.

As the RFC requires, a weak entity tag (`W/"..."`) never satisfies If-Match, but counts like a strong one for
If-None-Match on a read. If a header has more than MAX_ENTITY_TAGS entries, a read ignores the rest and a write is
rejected.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from consensus.errors import InvalidName
from consensus.model.names import Digest
from node.errors import ConditionFailed
from node.http.errors import MalformedRequest
from node.http.request import Request
from node.registry.conditions import ANYTHING, UNCONDITIONAL, Condition, DigestSet

MAX_ENTITY_TAGS = 32
_ENTITY_TAG = re.compile(r'(?P<weak>W/)?"(?P<value>[\x21\x23-\x7e\x80-\xff]{0,512})"')


def entity_tag(digest: Digest) -> bytes:
    """Return the strong entity tag for a digest."""
    return b'"%s"' % str(digest).encode()


def is_fresh(request: Request, digest: Digest) -> bool:
    """Return whether If-None-Match lists the digest, which calls for a 304. An invalid header is ignored."""
    return b"if-none-match" in request.headers and _header_matches(request, b"if-none-match", digest, weak=True)


def require_match(request: Request, digest: Digest) -> None:
    """Check the If-Match header of a read. An invalid header matches nothing.

    Raises:
        ConditionFailed: the header is present and does not match the digest.
    """
    if b"if-match" in request.headers and not _header_matches(request, b"if-match", digest, weak=False):
        raise ConditionFailed(digest)


def parse_condition(request: Request) -> Condition:
    """Parse the precondition that a write places on its tag or digest.

    Raises:
        MalformedRequest: a header is invalid or lists too many entity tags.
    """
    match = _parse_header(request, b"if-match")
    none_match = _parse_header(request, b"if-none-match")
    return UNCONDITIONAL if match is None and none_match is None else Condition(match, none_match)


def _header_matches(request: Request, header: bytes, digest: Digest, *, weak: bool) -> bool:
    text = ",".join(request.header_lines(header))
    if text.strip() == "*":
        return True

    elements = text.split(",", MAX_ENTITY_TAGS)[:MAX_ENTITY_TAGS]
    for element in elements:
        tag = _ENTITY_TAG.fullmatch(element.strip())
        if tag and tag["value"] == str(digest) and (weak or not tag["weak"]):
            return True
    return False


def _parse_header(request: Request, header: bytes) -> DigestSet | None:
    lines = request.header_lines(header)
    if not lines:
        return None
    text = ",".join(lines).strip()
    return ANYTHING if text == "*" else _digests(header.decode(), text.split(","))


def _digests(header: str, elements: Sequence[str]) -> frozenset[Digest]:
    if len(elements) > MAX_ENTITY_TAGS:
        raise MalformedRequest(f"too many entity tags in the {header} header: the limit is {MAX_ENTITY_TAGS}")
    digests = set()
    for element in elements:
        parsed = _ENTITY_TAG.fullmatch(element.strip())
        try:
            digest = Digest.parse(parsed["value"]) if parsed else None
        except InvalidName:
            digest = None
        if parsed is None or digest is None:
            raise MalformedRequest(f'invalid {header} header: expected * or quoted digests, such as "sha256:..."')
        if not parsed["weak"]:
            digests.add(digest)
    return frozenset(digests)
