"""The conversion of OSV records (https://ossf.github.io/osv-schema/), EPSS scores or the KEV catalog into a feed."""

import codecs
import gzip
import json
import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from consensus.system import clock
from node.features.security.inspection.advisories import osv, parts
from node.features.security.inspection.advisories.parts import (
    ExploitRecord,
    FeedRecord,
)
from node.features.security.inspection.model import ConvertRequest, FeedSummary
from node.features.security.inspection.sandbox import InspectionFailed

MAX_RECORD_BYTES = 16 * 1024**2
MAX_COMPRESSION_RATIO = 200

_SEPARATOR = re.compile(r"[\s,]*")
_ZIP_MAGIC = b"PK"
_GZIP_MAGIC = b"\x1f\x8b"
_SKIPPED = ""  # The label under which unusable records are counted.


def convert_feed(request: ConvertRequest, stream: object = None) -> FeedSummary:
    """Write the parts of the feed. Raise InspectionFailed if the file is damaged or has no usable record."""
    path = Path(request.path)
    counts: Counter[str] = Counter()
    newest_ms: dict[str, int] = {}
    try:
        with path.open("rb") as file:
            max_unpacked_bytes = MAX_RECORD_BYTES + MAX_COMPRESSION_RATIO * path.stat().st_size
            texts = _split(file, max_unpacked_bytes)
            parts.write_parts(_convert(texts, counts, newest_ms), Path(request.directory))
    except (*parts.DECODING_ERRORS, zipfile.BadZipFile) as error:
        raise InspectionFailed(f"the file cannot be converted: {str(error)[:200]}") from None

    skipped = counts.pop(_SKIPPED, 0)
    if not counts:
        raise InspectionFailed("the file has no OSV record of a supported ecosystem, no EPSS score and no KEV entry")
    return FeedSummary(dict(sorted(counts.items())), skipped, _across_releases(newest_ms))


def _split(file: Any, max_bytes: int) -> Iterator[bytes]:
    """Return the text of each record in the file. The text of a record that is too large is incomplete."""
    too_large = f"it unpacks to more than {MAX_COMPRESSION_RATIO} times its size"
    magic = file.peek(2)[:2]

    if magic == _ZIP_MAGIC:
        archive = zipfile.ZipFile(file)
        if sum(entry.file_size + entry.compress_size for entry in archive.infolist()) > max_bytes:
            raise ValueError(too_large)
        return _split_zip(archive)

    if magic == _GZIP_MAGIC:
        file = gzip.GzipFile(fileobj=file)
        if file.seek(max_bytes) == max_bytes:  # Seeking stops at the end of the unpacked data.
            raise ValueError(too_large)
    return _split_text(file)


def _split_zip(archive: zipfile.ZipFile) -> Iterator[bytes]:
    for entry in archive.infolist():
        if entry.compress_type in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            yield archive.open(entry).read(MAX_RECORD_BYTES)
        else:
            yield b""  # zipfile cannot limit the output of other methods, so the record counts as skipped.


def _split_text(file: Any) -> Iterator[bytes]:
    """Split a JSON array, the KEV catalog, a single JSON record, or lines of JSON or CSV."""
    file.seek(0)
    head = file.read(MAX_RECORD_BYTES).removeprefix(codecs.BOM_UTF8).lstrip()
    if head.startswith(b"["):
        return _split_array(head.decode("latin-1"), file)

    try:
        fields = msgspec.json.decode(head, type=dict[str, msgspec.Raw])
    except (ValueError, RecursionError):
        return _split_lines(file)

    if kev_entries := fields.get("vulnerabilities"):
        return _split_array(bytes(kev_entries).decode("latin-1"), file)
    return iter([head])


def _split_lines(file: Any) -> Iterator[bytes]:
    file.seek(0)
    while line := file.readline(MAX_RECORD_BYTES).removeprefix(codecs.BOM_UTF8):
        is_epss_header = line.startswith((b"#", b"cve,"))
        if line.strip() and not is_epss_header:
            yield line


def _split_array(text: str, file: Any) -> Iterator[bytes]:
    """Split the JSON array that starts with `text`. Latin-1 maps each byte to one character and back."""
    decoder = json.JSONDecoder()
    end = 1  # After the opening bracket.
    while True:
        start = next(_SEPARATOR.finditer(text, end)).end()
        if text.startswith("]", start):
            return

        _, end = decoder.raw_decode(text, start)
        yield text[start:end].encode("latin-1")

        may_be_incomplete = len(text) - end < MAX_RECORD_BYTES
        if may_be_incomplete and (more := file.read(MAX_RECORD_BYTES)):
            text = text[end:] + more.decode("latin-1")
            end = 0


def _convert(texts: Iterator[bytes], counts: Counter[str], newest_ms: dict[str, int]) -> Iterator[bytes]:
    """Yield the line for each well-formed record, and count all records by their labels."""
    for text in texts:
        try:
            record, labels = _parse(text)
            line = parts.encode_line(record)
        except (AttributeError, LookupError, TypeError, ValueError, RecursionError):
            counts[_SKIPPED] += 1
            continue

        counts.update(labels or [_SKIPPED])
        if isinstance(record, FeedRecord):
            _update_newest(newest_ms, record)
        yield line  # A record without supported packages still supersedes its older copies.


def _update_newest(newest_ms: dict[str, int], record: FeedRecord) -> None:
    """Ignore a time in the future, and a record that affects several types of package, as all their exports have it."""
    ecosystems = {package.ecosystem for package in record.affected}
    purl_types = {parts.ECOSYSTEMS[ecosystem.partition(":")[0]].purl_type for ecosystem in ecosystems}
    if len(purl_types) > 1:
        return

    modified_ms = int(1000 * record.modified)
    if clock.is_future(modified_ms, clock.cluster_ms()):
        modified_ms = 0
    for ecosystem in ecosystems:
        newest_ms[ecosystem] = max(newest_ms.get(ecosystem, 0), modified_ms)


def _across_releases(newest_ms: dict[str, int]) -> dict[str, int]:
    """Give each release the time of its distribution, because a current export may have nothing new for an old one."""
    by_distribution: dict[str, int] = {}
    for ecosystem, time_ms in newest_ms.items():
        distribution = ecosystem.partition(":")[0]
        by_distribution[distribution] = max(by_distribution.get(distribution, 0), time_ms)
    return {ecosystem: by_distribution[ecosystem.partition(":")[0]] for ecosystem in sorted(newest_ms)}


def _parse(text: bytes) -> tuple[FeedRecord | ExploitRecord, set[str]]:
    """Return a record, and the labels under which `FeedSummary` counts it."""
    if text.startswith(b"CVE-"):
        cve, probability, _ = text.decode().split(",")
        epss = msgspec.json.decode(probability, type=float)  # float() would accept "nan", which is encoded as null.
        return ExploitRecord(cve, float(f"{epss:.2g}")), {"EPSS"}

    document = msgspec.json.decode(text)
    if "cveID" in document:
        return ExploitRecord(document["cveID"], None), {"KEV"}

    record = osv.parse_record(document)
    if osv.is_withdrawn(document):
        return record, {"withdrawn"}
    return record, {package.ecosystem for package in record.affected}
