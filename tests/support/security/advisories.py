"""Builders for advisories in the OSV format (https://ossf.github.io/osv-schema/)."""

import json
import tempfile
import zipfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from node.features.security.inspection.advisories.feed import convert_feed
from node.features.security.inspection.advisories.index import build_index
from node.features.security.inspection.model import ConvertRequest, FeedSummary, IndexRequest

CVSS_VECTORS = {
    "low": "CVSS:3.1/AV:N/AC:H/PR:N/UI:N/S:U/C:L/I:N/A:N",  # 3.7
    "medium": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:L/I:N/A:N",  # 5.3
    "high": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:N/A:N",  # 7.5
    "critical": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:H/A:H",  # 9.8
}


def osv_record(
    id: str,
    ecosystem: str,
    package: str,
    *,
    introduced: str = "0",
    fixed: str | None = None,
    severity: str | None = None,
    aliases: Iterable[str] = (),
    **fields: Any,
) -> dict[str, Any]:
    """Return a record with one range. `severity` is a word such as "high". `fields` replace top-level fields."""
    events = [{"introduced": introduced}, *([{"fixed": fixed}] if fixed else [])]
    record: dict[str, Any] = {
        "id": id,
        "modified": "2024-01-01T00:00:00Z",
        "summary": f"A flaw in {package}",
        "aliases": list(aliases),
        "affected": [
            {"package": {"ecosystem": ecosystem, "name": package}, "ranges": [{"type": "ECOSYSTEM", "events": events}]}
        ],
    }
    if severity and severity != "unknown":
        record["severity"] = [{"type": "CVSS_V3", "score": CVSS_VECTORS[severity]}]
    return record | fields


def osv_zip(path: Path, *records: dict[str, Any]) -> Path:
    """Write the records as an export like OSV's all.zip. The same records always give the same bytes."""
    with zipfile.ZipFile(path, "w") as archive:
        for number, record in enumerate(records):
            archive.writestr(zipfile.ZipInfo(f"{number}.json"), json.dumps(record), zipfile.ZIP_DEFLATED)
    return path


def convert_file(path: Path) -> tuple[FeedSummary, tuple[str, ...]]:
    """Convert a file into a new directory beside it, and return the summary and the paths of the parts."""
    directory = Path(tempfile.mkdtemp(dir=path.parent))
    summary = convert_feed(ConvertRequest(str(path), str(directory)))
    return summary, tuple(str(directory / str(number)) for number in range(len([*directory.iterdir()])))


def index_files(path: Path, *files: Path) -> list[str]:
    """Build an index with one feed per file, oldest first, and return the names of the superseded files."""
    return build_index(IndexRequest(str(path), {file.name: convert_file(file)[1] for file in files}))


def secdb(release: str, repository: str = "community", **fixes: dict[str, list[str] | None]) -> dict[str, Any]:
    """Return a file of https://secdb.alpinelinux.org with the ids that each version of each package fixes.

    The fields are those that github.com/google/osv.dev reads in vulnfeeds/cmd/converters/alpine.
    """
    packages = [{"pkg": {"name": name, "secfixes": by_version}} for name, by_version in fixes.items()]
    return {"archs": ["x86_64"], "reponame": repository, "distroversion": release, "packages": packages}
