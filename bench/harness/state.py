"""Generates images as commands of the state machine, and writes them directly into the state of a cluster."""

from __future__ import annotations

import asyncio
import hashlib
import shutil
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from chaos.harness.cluster import ProcessCluster
from consensus.db import files
from consensus.model.manifest import OCI_MANIFEST, ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.state.apply.context import ApplyContext
from consensus.state.apply.enforcement import apply_within_rules
from consensus.state.commands.base import Command, ResultStatus
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.state.machine import HANDLERS
from consensus.system import clock, sqlite

UNKNOWN_STORE = StoreId("0" * 32)


class RegionCommand(NamedTuple):
    """A command whose effect depends on the region that proposes it."""

    region: str
    command: Command


def sha256(content: bytes) -> Digest:
    """Return the digest of `content`."""
    return Digest("sha256", hashlib.sha256(content).hexdigest())


def repository_of(image: int) -> RepositoryName:
    """Return the repository of the image with this number. There are 500 repositories."""
    return RepositoryName(f"team-{image % 20}/app-{image % 500}")


def commands(image: int) -> tuple[RecordBlobs, PutManifest]:
    """Return the commands that push the tag `v<image>`: five layers shared with many images, and five of its own."""
    layers = []
    for owner in (image % 500, 1000 + image):
        layers += [BlobDescriptor(sha256(b"layer %d %d" % (owner, number)), 10**6 + number) for number in range(5)]

    repository = repository_of(image)
    content = f"manifest {image} ".encode() * 120
    facts = ManifestFacts(OCI_MANIFEST, None, None, tuple(layer.digest for layer in layers), (), ())
    manifest = PutManifest(repository, sha256(content), len(content), content, facts, (Tag(f"v{image}"),))
    return RecordBlobs(repository, UNKNOWN_STORE, tuple(layers)), manifest


async def stop_and_fill(cluster: ProcessCluster, pushes: Iterable[Command | RegionCommand]) -> None:
    """Kill all members, and apply the commands to their state without the log. The caller starts them again."""
    await cluster.wait_converged()
    cluster.kill(cluster.nodes)

    # Every member's log includes the lowest applied index.
    by_applied_index = sorted(cluster.nodes, key=cluster.state_hash)
    first, *others = (cluster[name].data_dir / "state" for name in by_applied_index)
    await asyncio.to_thread(_fill_state, first, cluster.cluster_id, pushes)
    for other in others:
        shutil.rmtree(other)
        await asyncio.to_thread(shutil.copytree, first, other)


def _fill_state(directory: Path, cluster_id: str, pushes: Iterable[Command | RegionCommand]) -> None:
    """Apply commands to the state of a stopped member, as if they were all in its last applied entry."""
    path = files.current(directory)
    assert path is not None
    with closing(files.open_writer(path, cluster_id)) as connection:
        sqlite.run_script(
            connection, "PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA cache_size = -2000000"
        )
        meta = files.read_meta(connection)
        ctx = ApplyContext(connection, meta)
        ctx.index = meta.applied
        ctx.proposed_ms = clock.wall_ms()

        connection.execute("BEGIN")
        for push in pushes:
            ctx.region, command = push if isinstance(push, RegionCommand) else RegionCommand("", push)
            result = apply_within_rules(ctx, HANDLERS[type(command)], command)
            assert result.status is ResultStatus.DONE, result
        connection.execute("COMMIT")
        connection.execute("PRAGMA journal_mode = WAL")


def size_bytes(directory: Path) -> int:
    """Return the total size of all files under the directory."""
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())
