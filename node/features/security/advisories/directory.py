"""A directory of advisories for a closed network. It can be imported, or served as a mirror."""

import asyncio
import os
import shutil
import tempfile
import zipfile
from pathlib import Path

from consensus.system import clock
from node.features.security.advisories import downloads
from node.features.security.inspection.model import ConvertRequest
from node.features.security.inspection.sandbox import InspectionFailed
from node.outbound import download_unguarded
from node.partial_download import PartialDownload
from node.telemetry.logs import timestamp

SUFFIXES = (".zip", ".gz", ".json", ".jsonl", ".csv")


def download_file(url: str, path: Path) -> None:
    """Replace a file only with a complete download. The file is not synced, because it can be downloaded again.

    An interrupted download stays in a hidden directory, from which the next call continues.

    Raises:
        OutboundError, OSError: the download failed.
        InspectionFailed: the response is something else, such as the login page of a proxy.
    """
    draft = path.parent / f".download-{path.name}" / path.name
    draft.parent.mkdir(parents=True, exist_ok=True)
    try:
        asyncio.run(_download(url, draft))
        _check_content(draft)
        draft.replace(path)
    finally:
        if not PartialDownload(draft).size_bytes:
            shutil.rmtree(draft.parent)


async def _download(url: str, path: Path) -> None:
    await downloads.download_resuming(download_unguarded, url, path, {})
    if releases := downloads.alpine_releases(url, path):
        await downloads.download_community(download_unguarded, url, releases, path, timestamp(clock.cluster_ms()))


def list_files(directory: Path) -> list[Path]:
    """Return the files below a directory, without hidden ones such as those of an interrupted download."""
    files = []
    for parent, children, names in os.walk(directory, onerror=_raise, followlinks=True):
        children[:] = [name for name in children if not name.startswith(".")]
        files += [Path(parent, name) for name in names if not name.startswith(".")]
    return sorted(files)


def _raise(error: OSError) -> None:
    raise error


def _check_content(path: Path) -> None:
    from node.features.security.inspection.advisories.feed import convert_feed

    if path.suffix != ".zip":
        convert_feed(ConvertRequest(str(path), tempfile.mkdtemp(dir=path.parent)))
    elif not zipfile.is_zipfile(path):  # This reads the end of the file. Converting a large export takes minutes.
        raise InspectionFailed("the response is not a complete zip file")
