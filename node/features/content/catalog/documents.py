"""The README, the default values and the license inside a Helm chart or a model.

Anyone who may push chooses this content, so every step has a limit, and a malformed archive counts as empty.
"""

from __future__ import annotations

import asyncio
import tarfile
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import PurePosixPath

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName
from node import errors
from node.access import Action
from node.errors import NotFound
from node.features.content.catalog.images import describe_image
from node.management.operation import operation
from node.management.services import Services
from node.registry.images.description import ImageLayer
from node.registry.purposes import Exemption, Purpose
from node.schemas.base import Schema
from node.schemas.images import ImageQuery
from replication.stores import StoreError

MAX_LAYERS = 4
MAX_LAYER_BYTES = 4 * 1024 * 1024
MAX_ARCHIVE_BYTES = 16 * 1024 * 1024  # After decompression.
MAX_ARCHIVE_FILES = 3000
MAX_DOCUMENT_BYTES = 256 * 1024
FETCH_SECONDS = 3.0

_FIELDS_BY_FILE = {
    "readme.md": "readme",
    "license": "license",
    "license.md": "license",
    "license.txt": "license",
}
_ARCHIVE_TYPES = ("application/vnd.cncf.helm.chart.content.", "application/vnd.kitops.modelkit.docs.")


class ImageDocuments(Schema, frozen=True):
    """The first 256 KiB of each document, or "". `note` explains why one may be missing."""

    readme: str = ""
    values: str = ""
    license: str = ""
    note: str = ""


@operation("GET", "/images/{repository}/documents/{reference}", Action.PULL, NotFound)
async def get_image_documents(services: Services, query: ImageQuery) -> ImageDocuments:
    """Get the README, the values.yaml and the license of a chart or model, from its layers of up to 4 MiB.

    The read is audited, but does not count as a pull. A layer that this region lacks is fetched.
    """
    image = await describe_image.handler(services, query)
    if image.summary.kind not in ("chart", "model"):
        return ImageDocuments()

    documents: dict[str, str] = {}
    try:
        async with asyncio.timeout(FETCH_SECONDS):
            for layer in [layer for layer in image.layers if _may_have_documents(layer)][:MAX_LAYERS]:
                documents = await _read_layer(services, RepositoryName(query.repository), layer) | documents
    except errors.RegionDenied:
        documents["note"] = "The documents are not shown, because a residency rule keeps them out of this region."
    except TimeoutError, StoreError, errors.BlobUnknown, InvalidName:
        documents["note"] = "The README and the other documents are not in this region yet. Try again in a moment."
    return ImageDocuments(**documents)


def _may_have_documents(layer: ImageLayer) -> bool:
    return layer.media_type.startswith(_ARCHIVE_TYPES) or bool(_field_of(layer))


def _field_of(layer: ImageLayer) -> str:
    """Return the field of `ImageDocuments` that a layer with a single file fills, or ""."""
    if layer.media_type.endswith(".license"):  # The layers of Docker's and Ollama's models have no file names.
        return "license"
    return _field_of_file(layer.file)


def _field_of_file(name: str) -> str:
    if name == "values.yaml":  # Helm ignores any other spelling.
        return "values"
    return _FIELDS_BY_FILE.get(name.lower(), "")


async def _read_layer(services: Services, repository: RepositoryName, layer: ImageLayer) -> dict[str, str]:
    digest = Digest.parse(layer.digest)
    requester = services.requester(Purpose.DESCRIPTION).exempt(Exemption.RECORDED_BY_REQUEST)
    grant = await services.registry.checks.authorize_read(requester, repository, blob=digest)

    stored = await services.read(lambda txn: txn.blob(repository, digest))
    if stored is None or stored.size_bytes > MAX_LAYER_BYTES:  # The manifest may state another size.
        return {"note": "The documents in a layer of more than 4 MiB are not shown."}

    await services.this_member.fetch([digest], repository.value)
    content = await services.this_member.read_blob(grant, MAX_LAYER_BYTES)
    if ".tar" not in layer.media_type or not _is_archive(content):
        return {_field_of(layer): _as_text(content)} if _field_of(layer) else {}
    return await asyncio.get_running_loop().run_in_executor(_executor(), documents_in_archive, content)


def _is_archive(content: bytes) -> bool:
    """Check the magic numbers of gzip and tar. ORAS gives a plain file the media type of an archive."""
    return content.startswith(b"\x1f\x8b") or content[257:262] == b"ustar"


def documents_in_archive(content: bytes) -> dict[str, str]:
    """Return the documents in a tar archive, which may be gzipped, by their fields in `ImageDocuments`.

    A document must be at the top or in a directory at the top, which leaves out those of a chart's subcharts. If a
    file occurs twice, the last one counts, as it does in Helm.
    """
    files = {}
    with suppress(zlib.error, tarfile.HeaderError):
        is_gzipped = content.startswith(b"\x1f\x8b")
        archive = zlib.decompressobj(wbits=31).decompress(content, MAX_ARCHIVE_BYTES) if is_gzipped else content
        for path, data in _files(archive):
            field = _field_of_file(path.name)
            if field and len(path.parts) <= 2:
                files[field] = data
    return {field: _as_text(data) for field, data in files.items()}


def _files(archive: bytes) -> Iterator[tuple[PurePosixPath, memoryview]]:
    """Yield the regular files. Unlike `tarfile.open`, this skips extended headers, whose parsing has no time limit."""
    offset = 0
    for _ in range(MAX_ARCHIVE_FILES):
        start = offset + tarfile.BLOCKSIZE
        header = tarfile.TarInfo.frombuf(archive[offset:start], "utf-8", "replace")  # This raises at the end.
        size_bytes = max(header.size, 0)
        if header.isreg():
            yield PurePosixPath(header.name), memoryview(archive)[start : start + size_bytes]

        padding_bytes = -size_bytes % tarfile.BLOCKSIZE
        offset = start + size_bytes + padding_bytes


def _as_text(content: bytes | memoryview) -> str:
    text = str(content[:MAX_DOCUMENT_BYTES], "utf-8", "replace")
    return f"{text}\n…" if len(content) > MAX_DOCUMENT_BYTES else text


@cache
def _executor() -> ThreadPoolExecutor:
    """One thread unpacks all archives, which bounds their memory."""
    return ThreadPoolExecutor(1, thread_name_prefix="documents")
