"""The conversion of OSV records, Alpine's security database, EPSS scores or the KEV catalog into a feed."""

import codecs
import gzip
import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

import msgspec

from consensus.system import clock
from node.features.security.inspection.advisories import alpine, archive, osv, parts
from node.features.security.inspection.advisories.parts import (
    ExploitRecord,
    FeedRecord,
)
from node.features.security.inspection.model import ConvertRequest, FeedSummary, UpdateRequest
from node.features.security.inspection.sandbox import InspectionFailed

MAX_RECORD_BYTES = 16 * 1024**2
MAX_COMPRESSION_RATIO = 200

_SEPARATOR = re.compile(r"[\s,]*")
_ZIP_MAGIC = b"PK"
_GZIP_MAGIC = b"\x1f\x8b"
_SKIPPED = ""  # The label under which unusable records are counted.
_MALFORMED = (AttributeError, LookupError, TypeError, ValueError, RecursionError)


class _RecordCounts:
    """The numbers and the times of the records that have been written to a feed."""

    def __init__(self) -> None:
        self._counts: Counter[str] = Counter()
        self._newest_ms: dict[str, int] = {}
        self._now_ms = clock.cluster_ms()

    def skip(self) -> None:
        self._counts[_SKIPPED] += 1

    def add(self, record: FeedRecord | ExploitRecord, copied: float = 0) -> None:
        """Count a record. `copied` is the Unix time in seconds at which a record without a date was downloaded."""
        if isinstance(record, ExploitRecord):
            self._counts["KEV" if record.epss is None else "EPSS"] += 1
            return

        ecosystems = {package.ecosystem for package in record.affected}
        is_withdrawn = not ecosystems and record == FeedRecord(record.id, record.modified)
        self._counts.update(ecosystems or ["withdrawn" if is_withdrawn else _SKIPPED])
        self._update_newest(ecosystems, int(1000 * (record.modified or copied)))

    def _update_newest(self, ecosystems: set[str], modified_ms: int) -> None:
        """Ignore a time in the future, and a record for several types of package, as all their exports have it."""
        purl_types = {parts.ECOSYSTEMS[ecosystem.partition(":")[0]].purl_type for ecosystem in ecosystems}
        if len(purl_types) > 1:
            return

        if clock.is_future(modified_ms, self._now_ms):
            modified_ms = 0
        for ecosystem in ecosystems:
            self._newest_ms[ecosystem] = max(self._newest_ms.get(ecosystem, 0), modified_ms)

    def summary(self) -> FeedSummary:
        """Return the summary, or raise InspectionFailed if no record was usable."""
        counts = {label: count for label, count in sorted(self._counts.items()) if label != _SKIPPED}
        if not counts:
            raise InspectionFailed(
                "the file has no OSV record of a supported ecosystem, no fix of Alpine, no EPSS score and no KEV entry"
            )
        return FeedSummary(counts, self._counts[_SKIPPED], _across_releases(self._newest_ms))


def convert_feed(request: ConvertRequest, stream: object = None) -> FeedSummary:
    """Write the parts of the feed. Raise InspectionFailed if the file is damaged or has no usable record."""
    path = Path(request.path)
    counts = _RecordCounts()
    try:
        with path.open("rb") as file:
            max_unpacked_bytes = MAX_RECORD_BYTES + MAX_COMPRESSION_RATIO * path.stat().st_size
            texts = _split(file, max_unpacked_bytes)
            parts.write_parts(_convert(texts, counts), Path(request.directory))
    except parts.DECODING_ERRORS as error:
        raise InspectionFailed(f"the file cannot be converted: {str(error)[:200]}") from None
    return counts.summary()


def update_feed(request: UpdateRequest, stream: object = None) -> FeedSummary:
    """Write the parts of a feed with its changes. Raise InspectionFailed if a file is not the expected record."""
    counts = _RecordCounts()
    outdated = {*request.changes.changed, *request.changes.removed}

    def unchanged_lines() -> Iterator[bytes]:
        for record in parts.read_parts(request.parts, "to update"):
            if record.id not in outdated:
                counts.add(record)
                yield parts.encode_line(record)

    texts = map(_read_record, request.changes.changed, request.records, strict=True)
    parts.write_parts(chain(unchanged_lines(), _convert(texts, counts)), Path(request.directory))
    return counts.summary()


def _read_record(name: str, path: str) -> bytes:
    """A response such as the login page of a proxy must not remove the record that it stands in for."""
    text = Path(path).read_bytes()
    with suppress(*_MALFORMED):
        if msgspec.json.decode(text)["id"] == name:
            return text
    raise InspectionFailed(f"the response for {name} is not that record")


def _split(file: Any, max_bytes: int) -> Iterator[bytes]:
    """Return the text of each record in the file. That of a record that is too large is incomplete or empty."""
    too_large = f"it unpacks to more than {MAX_COMPRESSION_RATIO} times its size"
    magic = file.peek(2)[:2]

    if magic == _ZIP_MAGIC:
        if sum(entry.unpacked_bytes + entry.packed_bytes for entry in archive.list_entries(file)) > max_bytes:
            raise ValueError(too_large)
        return (archive.read_entry(file, entry, MAX_RECORD_BYTES) for entry in archive.list_entries(file))

    if magic == _GZIP_MAGIC:
        file = gzip.GzipFile(fileobj=file)
        if file.seek(max_bytes) == max_bytes:  # Seeking stops at the end of the unpacked data.
            raise ValueError(too_large)
    return _split_text(file)


def _split_text(file: Any) -> Iterator[bytes]:
    """Split a JSON array, the KEV catalog, a single JSON record, or lines of JSON or CSV."""
    file.seek(0)
    head = file.read(MAX_RECORD_BYTES).removeprefix(codecs.BOM_UTF8).lstrip()
    if head.startswith(b"["):
        return _split_array(head.decode("latin-1"), file)

    try:
        fields = msgspec.json.decode(head, type=dict[str, msgspec.Raw])
    except ValueError, RecursionError:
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


def _convert(texts: Iterator[bytes], counts: _RecordCounts) -> Iterator[bytes]:
    """Yield the line for each well-formed record. One without supported packages still supersedes its older copies."""
    for text in texts:
        try:
            records, copied = _parse(text)
            lines = list(map(parts.encode_line, records))
        except _MALFORMED:
            counts.skip()
            continue

        for record in records:
            counts.add(record, copied)
        yield from lines


def _across_releases(newest_ms: dict[str, int]) -> dict[str, int]:
    """Give each release the time of its distribution, because a current export may have nothing new for an old one."""
    by_distribution: dict[str, int] = {}
    for ecosystem, time_ms in newest_ms.items():
        distribution = ecosystem.partition(":")[0]
        by_distribution[distribution] = max(by_distribution.get(distribution, 0), time_ms)
    return {ecosystem: by_distribution[ecosystem.partition(":")[0]] for ecosystem in sorted(newest_ms)}


def _parse(text: bytes) -> tuple[Sequence[FeedRecord | ExploitRecord], float]:
    """Return the records in a text, and the time of its download if `advisories download` has noted it, or else 0."""
    if text.startswith(b"CVE-"):
        cve, probability, _ = text.decode().split(",")
        epss = msgspec.json.decode(probability, type=float)  # float() would accept "nan", which is encoded as null.
        return [ExploitRecord(cve, float(f"{epss:.2g}"))], 0

    document = msgspec.json.decode(text)
    if "cveID" in document:
        return [ExploitRecord(document["cveID"], None)], 0
    if alpine.is_secdb(document):
        return alpine.parse_secdb(document), osv.parse_time(document["modified"]) if "modified" in document else 0
    return [osv.parse_record(document)], 0
