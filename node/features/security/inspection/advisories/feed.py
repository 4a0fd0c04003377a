"""The conversion of OSV records (https://ossf.github.io/osv-schema/), EPSS scores or the KEV catalog into a feed."""

import gzip
import json
import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import Any

import cvss
import msgspec

from node.features.security.inspection.advisories import parts
from node.features.security.inspection.advisories.parts import (
    CVE,
    ECOSYSTEMS,
    ID,
    AffectedPackage,
    ExploitRecord,
    FeedRecord,
    Rating,
)
from node.features.security.inspection.model import ConvertRequest, FeedSummary
from node.features.security.inspection.sandbox import InspectionFailed

MAX_RECORD_BYTES = 16 * 1024**2
MAX_COMPRESSION_RATIO = 200

_SEPARATOR = re.compile(r"[\s,]*")
_CVSS = {"CVSS_V4": cvss.CVSS4, "CVSS_V3": cvss.CVSS3, "CVSS_V2": cvss.CVSS2}  # In order of preference.
_RANKS = {"unimportant": 1, "negligible": 1, "low": 1, "medium": 2, "moderate": 2, "high": 3, "important": 3}
_RANKS["critical"] = 4


def convert_feed(request: ConvertRequest, stream: object = None) -> FeedSummary:
    """Write the parts of the feed. Raise InspectionFailed if the file is damaged or has no usable record."""
    counts: Counter[str] = Counter()
    try:
        with (path := Path(request.path)).open("rb") as file:
            texts = _split(file, MAX_RECORD_BYTES + MAX_COMPRESSION_RATIO * path.stat().st_size)
            parts.write_parts(filter(None, (_convert(text, counts) for text in texts)), Path(request.directory))
    except (*parts.DECODING_ERRORS, zipfile.BadZipFile) as error:
        raise InspectionFailed(f"the file cannot be converted: {str(error)[:200]}") from None
    skipped = counts.pop("", 0)
    if not counts:
        raise InspectionFailed("the file has no OSV record of a supported ecosystem, no EPSS score and no KEV entry")
    return FeedSummary(dict(sorted(counts.items())), skipped)


def _split(file: Any, max_bytes: int) -> Iterator[bytes]:
    """Return the text of each record in the file. The text of a record that is too large is incomplete."""
    magic = file.peek(2)[:2]
    archive = zipfile.ZipFile(file) if magic == b"PK" else None
    file = gzip.GzipFile(fileobj=file) if magic == b"\x1f\x8b" else file
    size = sum(each.file_size + each.compress_size for each in archive.infolist()) if archive else 0
    if size > max_bytes or (magic == b"\x1f\x8b" and file.seek(max_bytes) == max_bytes):
        raise ValueError(f"it unpacks to more than {MAX_COMPRESSION_RATIO} times its size")
    if archive:  # zipfile cannot limit the output of other compression methods.
        methods = (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
        entries = archive.infolist()
        return (archive.open(each).read(MAX_RECORD_BYTES) if each.compress_type in methods else b"" for each in entries)
    file.seek(0)
    if (head := file.read(MAX_RECORD_BYTES).lstrip()).startswith(b"["):
        return _split_array(head.decode("latin-1"), file)
    with suppress(ValueError, RecursionError):
        catalog = msgspec.json.decode(head, type=dict[str, msgspec.Raw]).get("vulnerabilities")
        return _split_array(bytes(catalog).decode("latin-1"), file) if catalog else iter([head])
    file.seek(0)
    lines = iter(lambda: file.readline(MAX_RECORD_BYTES), b"")
    return (line for line in lines if line.strip() and not line.startswith((b"#", b"cve,")))


def _split_array(text: str, file: Any) -> Iterator[bytes]:
    """Split the JSON array that starts with `text`. Latin-1 maps each byte to one character and back."""
    end = 1
    decoder = json.JSONDecoder()
    while not text.startswith("]", start := next(_SEPARATOR.finditer(text, end)).end()):
        _, end = decoder.raw_decode(text, start)
        yield text[start:end].encode("latin-1")
        if len(text) - end < MAX_RECORD_BYTES and (more := file.read(MAX_RECORD_BYTES)):
            text = text[end:] + more.decode("latin-1")
            end = 0


def _convert(text: bytes, counts: Counter[str]) -> bytes:
    """Return the line for a record, and count it by ecosystem, or under "" if it is unusable."""
    try:
        record, labels = _parse(text)
        line = parts.encode_line(record)
    except (AttributeError, LookupError, TypeError, ValueError, RecursionError):
        line = b""
        labels = set()
    counts.update(labels or [""])
    return line  # A record without supported packages still supersedes its older copies.


def _parse(text: bytes) -> tuple[FeedRecord | ExploitRecord, set[str]]:
    if text.startswith(b"CVE-"):
        cve, probability, _ = text.decode().split(",")
        epss = msgspec.json.decode(probability, type=float)  # float() would accept "nan", which is encoded as null.
        return ExploitRecord(cve, float(f"{epss:.2g}")), {"EPSS"}
    if "cveID" in (record := msgspec.json.decode(text)):
        return ExploitRecord(record["cveID"], None), {"KEV"}
    time = datetime.fromisoformat(record["modified"])
    modified = time.replace(tzinfo=time.tzinfo or UTC).timestamp()
    if record.get("withdrawn"):
        return FeedRecord(record["id"], modified), {"withdrawn"}
    entries = [
        (each.get("package", {}).get("ecosystem", "").split(":")[0], each) for each in record.get("affected") or ()
    ]
    affected = tuple(_parse_entry(each, record) for name, each in entries if name in ECOSYSTEMS)
    aliases, upstream, related = (_select(ID, record.get(field) or ()) for field in ("aliases", "upstream", "related"))
    is_distro = any(ECOSYSTEMS[name].distro for name, _ in entries if name in ECOSYSTEMS)
    covers = (_select(CVE, (record["id"], *aliases, *upstream)) or _select(CVE, related)) if is_distro else ()
    words = (record.get("summary") or record.get("details") or "")[:1000].split()
    summary = "".join(filter(str.isprintable, " ".join(words)))
    summary = summary if len(summary) <= 160 else f"{summary[:157]}..."
    return FeedRecord(record["id"], modified, aliases, covers, summary, affected), {each.ecosystem for each in affected}


def _select(pattern: re.Pattern[str], ids: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(sorted({*filter(pattern.match, ids)}))


def _parse_entry(entry: dict[str, Any], record: dict[str, Any]) -> AffectedPackage:
    ecosystem, name = parts.index_key(entry["package"]["ecosystem"], entry["package"]["name"])
    usable = (each for each in entry.get("ranges") or () if each["type"] in ("ECOSYSTEM", "SEMVER"))
    ranges = tuple((each["type"], tuple(pair for event in each["events"] for pair in event.items())) for each in usable)
    # Debian and Ubuntu also list every version in their ranges, which makes up most of their exports.
    versions = None if ranges and ecosystem.startswith(("Debian", "Ubuntu")) else entry.get("versions")
    rating = (_RANKS["critical"], -1) if record["id"].startswith("MAL-") else _rate(entry, record)
    return AffectedPackage(ecosystem, name, rating, ranges, versions or ())


def _rate(entry: dict[str, Any], record: dict[str, Any]) -> Rating:
    scores = {each.get("type"): each.get("score") for owner in (record, entry) for each in owner.get("severity") or ()}
    for kind in _CVSS:
        if kind in scores and (score := _base_score(kind, str(scores[kind]))) >= 0:
            return 1 + (score >= 4) + (score >= 7) + (score >= 9 and kind != "CVSS_V2"), score
    details = (entry.get("ecosystem_specific"), entry.get("database_specific"), record.get("database_specific"))
    fields = (each.get(field) for each in details if each for field in ("severity", "ubuntu_priority", "urgency"))
    words = (scores.get("Ubuntu"), *fields, *re.findall(r"^(\w+): ", record.get("summary") or ""))
    return next(filter(None, (_RANKS.get(str(word).lower().rstrip("*")) for word in words)), 0), -1


@lru_cache(maxsize=16_384)
def _base_score(kind: str, vector: str) -> float:
    with suppress(cvss.CVSSError):
        return float(_CVSS[kind](vector).base_score)
    return -1
