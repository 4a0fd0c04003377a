"""Opens the configured blob store for one process: a local directory or a bucket.

A node must keep the kind of store that it started with. After a switch, the blobs pushed so far would be invisible and
reads would report them as lost.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import msgspec

from consensus.db import files
from consensus.model.names import Digest, StoreId
from consensus.state.read.view import StateReader
from consensus.system.tasks import in_background
from node.config.buckets import BucketConfig
from node.config.schema import Config
from node.health.checks import Check
from node.health.probing import keep_probing, probe_now
from node.health.table import HealthTable
from node.runtime import threads
from node.runtime.disk_space import fit_to_volume
from node.runtime.faults import FaultFile
from node.runtime.identity import NodeIdentity
from node.runtime.launch import ProcessSpec
from node.storage.base import NodeStore
from node.storage.bucket import MAX_OBJECT_PARTS
from node.storage.downloads import DOWNLOADS_DIRECTORY
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from replication.stores import InvalidStore, StoreFailed, StoreUnavailable, UploadStore

POLL_SECONDS = 0.1
PREPARE_SECONDS = 5.0  # How long the gateway of a member waits for the disk before it starts without it.
BUCKET_RECORD_FILE = "bucket"  # A file in the data directory that marks a node whose blobs are in a bucket.

log = logging.getLogger(__name__)


async def open_store(
    config: Config,
    identity: NodeIdentity,
    stack: AsyncExitStack,
    faults: FaultFile | None = None,
    *,
    for_gateway: bool = False,
) -> NodeStore:
    """Open the node's blob store, creating it if necessary. The store is closed with `stack`.

    The operations of the open store fail while `faults` has a store outage. The gateway of a member can stream
    from other nodes, so it also opens a store whose disk is down. Errors from `StateReader` propagate.

    Raises:
        StoreError: the store cannot be opened.
    """
    config = await asyncio.to_thread(fit_to_volume, config)  # Commands also open the store.
    if config.bucket:
        return await _open_bucket(config, config.bucket, identity, stack, faults)

    _require_no_bucket(config)
    blobs = FilesystemStore(
        config.data / "blobs",
        identity.store_id,
        config.storage.min_free_bytes,
        recreate_if_deleted=config.is_member,
    )
    stack.callback(blobs.close)
    if for_gateway and config.is_member and _has_served_before(config):
        await _prepare_unless_down(config, blobs)
    else:
        await asyncio.to_thread(_check_blobs_not_missing, config, blobs.directory, blobs.store_id)
        await asyncio.to_thread(blobs.prepare)
    if faults:
        blobs.injected_outage = faults.store_outage
        blobs.is_full_in_drill = partial(faults.has, "disk-full")
    return blobs


def open_uploads(launch: ProcessSpec, blobs: NodeStore) -> UploadStore:
    """Open the store for uploads from clients that push to this node. Blocks.

    Raises:
        StoreError: the uploads directory cannot be opened.
    """
    staged = FilesystemUploads.open(launch.config.data / "uploads", blobs, incarnation=launch.incarnation)
    if isinstance(blobs, FilesystemStore):
        return staged
    from node.storage.bucket.store import BucketStore
    from node.storage.bucket.uploads import BucketUploads

    assert isinstance(blobs, BucketStore)
    return BucketUploads(blobs, staged)


async def start_redirects(
    config: Config, blobs: NodeStore, health: HealthTable, stack: AsyncExitStack
) -> Callable[[Digest], Awaitable[str]] | None:
    """Check the redirects, now and until `stack` is closed. Return `Redirects.url`, or None if they are turned off."""
    if not (config.bucket and config.bucket.redirects):
        return None
    from node.storage.bucket.redirects import Redirects
    from node.storage.bucket.store import BucketStore

    assert isinstance(blobs, BucketStore)
    redirects = Redirects(blobs, health)
    await probe_now(health, Check.REDIRECTS, redirects.probe)
    await stack.enter_async_context(in_background(keep_probing(health, Check.REDIRECTS, redirects.probe)))
    return redirects.url


def is_initialized(config: Config) -> bool:
    """Return whether a gateway of this node has opened the store before. Blocks."""
    if config.bucket:
        return (config.data / BUCKET_RECORD_FILE).exists()
    return FilesystemStore.is_initialized(config.data / "blobs")


async def wait_until_initialized(config: Config, stopping: asyncio.Event) -> bool:
    """Wait until a gateway has created the store. Return False if `stopping` is set first.

    The gateways create the store on their first start, unless they reject it. This also waits for a disk that is down.
    """
    while True:
        with contextlib.suppress(OSError):
            if await asyncio.to_thread(is_initialized, config):
                return True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                await stopping.wait()
                return False


def apply_store_limits(config: Config) -> Config:
    """Return `config` with the blob size limit lowered to what the store supports.

    The service limits the number of parts of an object, and therefore its size.
    """
    if not config.bucket:
        return config
    blob_bytes = min(config.limits.blob_bytes, MAX_OBJECT_PARTS * config.bucket.part_bytes)
    return msgspec.structs.replace(config, limits=msgspec.structs.replace(config.limits, blob_bytes=blob_bytes))


async def _open_bucket(
    config: Config, settings: BucketConfig, identity: NodeIdentity, stack: AsyncExitStack, faults: FaultFile | None
) -> NodeStore:
    if FilesystemStore.is_initialized(config.data / "blobs"):
        raise InvalidStore(
            f"this node stores its blobs in {config.data / 'blobs'}, and setting {settings.bucket_key} would hide "
            "them: remove the setting. To move the blobs, see docs/how-to/store-blobs-in-a-bucket.md"
        )

    from node.storage.bucket.identity import resolve_store_id
    from node.storage.bucket.services import connect_in_thread
    from node.storage.bucket.store import BucketStore

    client = await connect_in_thread(settings)
    try:
        record_file = config.data / BUCKET_RECORD_FILE
        store_id = await asyncio.to_thread(
            resolve_store_id, client, record_file, identity.cluster_id, config.node.region
        )
    except BaseException:
        client.close()
        raise

    blobs = BucketStore(
        config.data, client, store_id=store_id, node_id=identity.node_id, min_free_bytes=config.storage.min_free_bytes
    )
    stack.callback(blobs.close)
    # Runs first. Otherwise closing the store would wait for threads that wait for the service.
    stack.callback(client.close)
    if faults:
        client.injected_outage = faults.store_outage
        blobs.is_full_in_drill = partial(faults.has, "disk-full")
    return blobs


def _require_no_bucket(config: Config) -> None:
    if (config.data / BUCKET_RECORD_FILE).exists():
        raise InvalidStore(
            "this node stores its blobs in a bucket, but none of s3.bucket, azure.container and gcs.bucket is set: "
            f"set it again. If the blobs are lost, remove {config.data / BUCKET_RECORD_FILE} to start with an empty "
            "store"
        )


def _has_served_before(config: Config) -> bool:
    """Return whether the staging directories exist. They may be symlinks to the store's disk, which is not touched."""
    return all(os.path.lexists(config.data / name) for name in ("uploads", DOWNLOADS_DIRECTORY))


async def _prepare_unless_down(config: Config, blobs: FilesystemStore) -> None:
    """Prepare the store, or leave that to its probe if the disk fails, hangs or is not mounted."""

    def prepare() -> None:
        try:
            _check_blobs_not_missing(config, blobs.directory, blobs.store_id)
        except InvalidStore as error:
            raise StoreUnavailable(str(error)) from error
        blobs.prepare()

    blobs.is_prepared = False
    blobs.has_file_server = True  # The event loop must not touch the disk until that is known to be safe.
    try:
        async with asyncio.timeout(PREPARE_SECONDS):
            await threads.run(blobs.readers, prepare)
    except (StoreFailed, OSError) as error:  # TimeoutError is an OSError.
        reason = str(error) or f"no response within {PREPARE_SECONDS:g} s"
        log.warning("store_check_failed", extra={"reason": f"starting without {blobs.location}: {reason}"})


def _check_blobs_not_missing(config: Config, directory: Path, store_id: StoreId) -> None:
    """Refuse to create an empty store in place of one that used to contain blobs.

    The exception is a store whose files were deleted on a cluster member, because others may have copies. Errors
    from `StateReader` propagate.

    Raises:
        InvalidStore: the node's blobs are missing from `directory`.
    """
    if FilesystemStore.is_initialized(directory) or files.current(config.data / "state") is None:
        return
    with contextlib.closing(StateReader(config.data / "state")) as state_reader:
        # Check again: the first gateway of a new node may just have created the store and stored its first blob.
        if state_reader.read_blocking(lambda txn: txn.has_store(store_id)) and not FilesystemStore.is_initialized(
            directory
        ):
            if config.is_member and FilesystemStore.was_deleted(directory):
                log.warning("blobs_removed", extra={"directory": str(directory)})
                return
            raise InvalidStore(
                f"the blobs of this node are missing from {directory}: check that their disk is mounted, or restore "
                f"them. If they are lost, write {store_id} into {directory / 'STORE'} to start with an empty store"
            )
