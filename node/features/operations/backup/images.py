"""The images in a backup, as the source from which single repositories are restored into a running registry."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from consensus.model.names import Digest
from node.features.external.client.session import RemoteError
from node.features.external.client.state_images import StateImages
from node.features.operations.backup import state
from node.features.operations.backup.archive import BackupArchive, open_archive
from node.features.operations.backup.restore import choose_backup
from node.features.operations.backup.streams import DamagedContent
from replication.stores import StoreError


@asynccontextmanager
async def open_images(destination: str, passphrase: str, backup_id: str) -> AsyncIterator[StateImages]:
    """Yield the images of the backup that `choose_backup` returns. Its state is downloaded to a temporary directory.

    Raises:
        BackupError: the backup is unusable.
        OSError, StoreError: the destination failed.
    """
    async with open_archive(destination, passphrase) as archive:
        manifest = await choose_backup(archive, backup_id)
        async with archive.fetch_state(manifest) as path:
            with state.open_transaction(path) as txn:
                yield StateImages(txn, partial(_read_blob, archive))


async def _read_blob(archive: BackupArchive, digest: Digest, size_bytes: int) -> AsyncGenerator[bytes]:
    try:
        async for chunk in archive.read_blob(digest, size_bytes):
            yield chunk
    except DamagedContent as error:
        raise RemoteError(f"has no intact copy of the blob {digest}: {error}") from error
    except (OSError, StoreError) as error:
        raise RemoteError(f"cannot read the blob {digest}: {error}", is_transient=True) from error
