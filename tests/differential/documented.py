"""The differences from distribution that docs/reference/differences-from-distribution.md explains."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from tests.differential.cases import Case, Difference

PAGE = Path(__file__).parents[2] / "docs/reference/differences-from-distribution.md"


@dataclass(frozen=True)
class Rule:
    """An allowed difference. `entry` is its id on the page.

    `cause` must match the whole name of the case's flow or of one of its mutations. `outcome` must match the start of
    the difference's outcome. A difference that `needs_version_3` does not occur with distribution 2.8.
    """

    entry: str
    cause: str
    outcome: str
    needs_version_3: bool = False

    def applies_to(self, case: Case) -> bool:
        """Return whether the case has the rule's cause."""
        return any(re.fullmatch(self.cause, name) for name in case.names)

    def allows(self, difference: Difference) -> bool:
        """Return whether the rule covers the difference."""
        return self.applies_to(difference.case) and bool(re.match(self.outcome, difference.outcome))


def documented_entries() -> set[str]:
    """Return the ids of the page's entries."""
    return set(re.findall(r"^\| `([a-z0-9-]+)` \|", PAGE.read_text(), re.MULTILINE))


_BAD, _MANIFEST = "400 UNSUPPORTED ", "400 MANIFEST_INVALID "
_FIELD = _MANIFEST + "the manifest is invalid: "
_OTHER_TYPE = "is (empty text|text|zero|a list|an object)"
_DESCRIPTOR = r"manifest (config|layers\.0|manifests\.0)"
_WRONG_RANGE = r"Content-Range: (\{first\}-\{stop\}|0-\{last\}|.*\{first\}-\{last\}.*)|empty body"
_DOCKER = r"whole application/vnd\.docker\.distribution\.manifest\."

RULES = (
    # HTTP
    Rule("framing", "chunked with Content-Length|repeated Content-Length", _BAD + "malformed HTTP request"),
    Rule("framing", "bare line feed|folded header", _BAD + "malformed HTTP request"),
    Rule("request-line", "lower-case method|unescaped query|fragment", _BAD + "malformed HTTP request"),
    Rule("request-size", "long URL|many parameters", "414 UNSUPPORTED (the request URL is too long|too many query)"),
    Rule("request-size", "huge header|many headers", "431 UNSUPPORTED the request headers are too large"),
    Rule("request-size", r"query last=\{long\}", _BAD + "query parameter 'last' is too long"),
    Rule("method", "method (POST|PUT|PATCH)", "405 UNSUPPORTED method .* Allowed: GET, HEAD(, PATCH, PUT, DELETE)?$"),
    Rule(
        "path", r"path with a \.\.? segment", "400 NAME_INVALID .* components must|404 UNSUPPORTED endpoint not found"
    ),
    Rule("path", "path with an escaped slash", "400 NAME_INVALID .* percent-encoded slash|404 .* is under /v2/"),
    Rule("repository-name", "repository Upper/a .*", "400 NAME_INVALID .* must be lower-case", needs_version_3=True),
    Rule("conflicting-values", "query .*(n|last|digest)=.*", _BAD + "query parameter .* is repeated with different"),
    Rule("conflicting-values", r"Content-Type: \{type\} \| a/b", _MANIFEST + "mediaType does not match|whole a/b "),
    Rule("conflicting-values", r"Range: bytes=0-9 \| bytes=20-29", "bytes 20-29/1000 instead of bytes 0-9/1000"),
    # Reads
    Rule("mirror-request", r"query ns=docker\.io", "404 NAME_UNKNOWN"),
    Rule("list-parameters", r"query n=(-1|%2B2|1\.5|all)", _BAD + "invalid query parameter 'n'"),
    Rule("list-parameters", "query last=%ff", _BAD + "invalid query parameter 'last'"),
    Rule("tag-pages", "query (n=0|last=.+)", r"names .* instead of names \['V1.0', 'docker', 'list', 'oci'\]"),
    Rule("conversion", "Accept: .*", _DOCKER + r"(list\.)?v2\+json instead of " + _DOCKER + "v[12]"),
    Rule("empty-range", "Range: bytes=-0", "416 SIZE_INVALID"),
    Rule("empty-range", "pull empty blob", "whole application/octet-stream instead of bytes 0--1/0"),
    Rule("ignored-range", r"Range: (many descending|bytes=\+1-\+5)", "whole application/octet-stream instead of bytes"),
    # Preconditions
    Rule("precondition", "If-(None-)?Match: .*", "412 DENIED precondition failed"),
    Rule("precondition", r'If-None-Match: (\*|W/"\{digest\}"|.*, "\{digest\}")', "not modified instead of whole"),
    Rule("entity-tag", r'If-(None-)?Match: (\{digest\}|"x"|)', _BAD + "invalid if-(none-)?match header"),
    Rule("entity-tag", r"If-None-Match: \{digest\}", "whole .* instead of not modified"),
    # Uploads
    Rule("content-range", r"Content-Range: (nonsense|\{last\}-\{first\})", "400 BLOB_UPLOAD_INVALID invalid Content-R"),
    Rule("content-range", _WRONG_RANGE, "400 SIZE_INVALID (Content-Range covers|the chunk has)"),
    Rule(
        "chunk-order",
        r"Content-Range: (\{second\}-\{stop\}|0-\{last\})|empty body",
        "416 BLOB_UPLOAD_INVALID upload chunk is out of order",
    ),
    Rule(
        "post-digest",
        r"query (instead of digest )?digest=\{other\}|unexpected body",
        "400 DIGEST_INVALID digest mismatch",
    ),
    Rule("post-digest", "query (instead of digest )?digest=(sha256:0|md5:0+)", "400 DIGEST_INVALID invalid digest"),
    Rule("digest-algorithm", "sha384 upload|query digest-algorithm=md5", "400 DIGEST_INVALID .* sha256(,| and) sha512"),
    # Manifests
    Rule("tag-parameter", "query tag=(extra|-invalid)", _MANIFEST + "invalid tag|" + _BAD + "tag query parameters"),
    Rule("json-keys", "manifest .* is repeated", _FIELD + "a JSON object contains the key"),
    Rule(
        "json-keys", "manifest .* is in upper case", _FIELD + "(the field .* must be spelled|Object missing required)"
    ),
    Rule("json-encoding", "manifest with invalid UTF-8", _MANIFEST + "the manifest is not UTF-8"),
    Rule(
        "field-type",
        f"manifest (annotations|subject|artifactType) {_OTHER_TYPE}( with a number)?",
        _FIELD + r"(Expected|Object missing required field `digest`).* at `\$\.(annotations|subject|artifactType)",
    ),
    Rule(
        "mixed-kinds",
        f"manifest (config|layers|manifests|fsLayers) {_OTHER_TYPE}",
        _MANIFEST + r"(\w+ is not allowed in this kind of manifest|.* at `\$\.(config|layers|manifests)`)",
    ),
    Rule(
        "descriptor-size",
        _DESCRIPTOR + r"\.size is (zero|too small|negative|null|missing)|manifest .* (a|two) (negative )?sizes?",
        _MANIFEST + r"(the manifest declares|.* two different sizes|.*\.size`$|.* missing required field `size`)",
    ),
    Rule(
        "descriptor-digest",
        r"manifest .*(an invalid digest|\.digest is (empty )?text)",
        _MANIFEST + ".* invalid digest",
    ),
    Rule("child-type", r"manifest manifests\.0\.mediaType is that of a layer", "400 MANIFEST_BLOB_UNKNOWN"),
    Rule("incomplete-index", "delete child of untagged index", "400 MANIFEST_BLOB_UNKNOWN"),
    # Deletes
    Rule("delete-child", "delete child of tagged index", "405 DENIED cannot delete manifest .* the tag index"),
    Rule("delete-layer", "delete layer of image", "405 DENIED cannot delete the blob: manifests .* reference it"),
)
