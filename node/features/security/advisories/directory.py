"""A directory of advisories for a closed network. It can be imported, or served as a mirror."""

import asyncio
import os
import tempfile
import zipfile
from pathlib import Path

from node.features.security.advisories.sources import MAX_DOWNLOAD_BYTES
from node.features.security.inspection.model import ConvertRequest
from node.features.security.inspection.sandbox import InspectionFailed
from node.outbound import download_unguarded

DOWNLOAD_SECONDS = 6 * 3600.0
SUFFIXES = (".zip", ".gz", ".json", ".jsonl", ".csv")


def download_file(url: str, path: Path) -> None:
    """Replace a file only with a complete download. The file is not synced, because it can be downloaded again.

    Raises:
        OutboundError, OSError: the download failed.
        InspectionFailed: the response is something else, such as the login page of a proxy.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".download-", dir=path.parent) as work:
        draft = Path(work, path.name)
        asyncio.run(download_unguarded(url, draft, {}, DOWNLOAD_SECONDS, MAX_DOWNLOAD_BYTES))
        _check_content(draft)
        draft.replace(path)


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
