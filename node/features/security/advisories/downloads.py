"""The downloads of advisories: whole files, the changed records of an OSV export, and Alpine's security database."""

import asyncio
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from urllib.parse import quote

import msgspec

from consensus.system import clock
from consensus.system.tasks import run_all
from node.features.security.inspection.sandbox import InspectionFailed
from node.outbound import OutboundError, UnexpectedStatus
from node.partial_download import PartialDownload

DOWNLOAD_SECONDS = 6 * 3600.0
MAX_DOWNLOAD_BYTES = 16 * 1024**3
SMALL_FILE_SECONDS = 600.0
MAX_SMALL_FILE_BYTES = 16 * 1024**2  # A record, a file of Alpine or the list of its releases.
MAX_RESUMPTIONS = 100  # In one attempt.
MAX_ALPINE_RELEASES = 200
PARALLEL_REQUESTS = 8

# `Outbound.download` or `download_unguarded`.
Download = Callable[[str, Path, Mapping[str, str], float, int], Awaitable[dict[str, str] | None]]

_RELEASE_LINK = re.compile(rb'href="(v[0-9]{1,3}\.[0-9]{1,3})/"')


async def download_resuming(
    download: Download, url: str, path: Path, conditions: Mapping[str, str]
) -> dict[str, str] | None:
    """Download a large file as `download` does, and continue after each failure that left more of it than before."""
    partial = PartialDownload(path)
    deadline = clock.monotonic() + DOWNLOAD_SECONDS
    for _ in range(MAX_RESUMPTIONS):
        size_before = partial.size_bytes
        try:
            return await download(url, path, conditions, deadline - clock.monotonic(), MAX_DOWNLOAD_BYTES)
        except OutboundError:
            if partial.size_bytes <= size_before or clock.monotonic() >= deadline:
                raise
    raise OutboundError(f"the download was interrupted {MAX_RESUMPTIONS} times")


async def download_records(download: Download, base_url: str, ids: Iterable[str], directory: Path) -> list[Path]:
    """Download single OSV records into a directory, and return their paths. `base_url` ends in a slash."""
    paths = [directory / f"{name}.json" for name in ids]
    remaining = iter(paths)

    async def work() -> None:
        for path in remaining:
            await download(base_url + quote(path.name), path, {}, SMALL_FILE_SECONDS, MAX_SMALL_FILE_BYTES)

    await run_all([work() for _ in range(PARALLEL_REQUESTS)])
    return paths


def alpine_releases(url: str, path: Path) -> list[str]:
    """Return the releases to which a downloaded page links, if it is the directory of Alpine's security database."""
    if not url.endswith("/"):
        return []
    with path.open("rb") as file:
        page = file.read(MAX_SMALL_FILE_BYTES)
    return sorted({release.decode() for release in _RELEASE_LINK.findall(page)})[:MAX_ALPINE_RELEASES]


async def download_community(download: Download, url: str, releases: list[str], path: Path, date: str = "") -> None:
    """Write the community.json of each release as one line of a file.

    The files have no date. A `date` in the form of RFC 3339 is added to them, by which an imported copy gets stale.

    Raises:
        OutboundError: a download failed.
        InspectionFailed: a response is something else, such as the login page of a proxy.
    """
    lines = []
    for release in releases:
        file = path.with_name(f"{release}.json")
        try:
            await download(f"{url}{release}/community.json", file, {}, SMALL_FILE_SECONDS, MAX_SMALL_FILE_BYTES)
        except UnexpectedStatus as error:
            if error.status != 404:  # Alpine 3.2 has no such repository.
                raise
        else:
            lines.append(await asyncio.to_thread(_as_line, file, date))
    await asyncio.to_thread(path.write_bytes, b"".join(lines))


def _as_line(file: Path, date: str) -> bytes:
    try:
        fields = msgspec.json.decode(file.read_bytes(), type=dict[str, msgspec.Raw])
    except ValueError, RecursionError:
        raise InspectionFailed(f"the community.json of Alpine {file.stem} is not a JSON object") from None
    document = msgspec.json.encode({**fields, "modified": date} if date else fields)
    return msgspec.json.format(document, indent=-1) + b"\n"
