"""Kills metadata servers and gateways while images are pushed and the replication policy changes.

Afterwards, each region must store exactly the blobs that the final policy assigns to it.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import random
import threading
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from chaos.harness.node import NodeProcess
from consensus.model.names import Digest, StoreId
from consensus.state.read.view import ReadTxn, StateReader
from tests.support.content import MIB
from tests.support.nodes import (
    KILLS,
    Killer,
    blobs_at,
    replication_status,
    running_cluster,
    set_policy,
    wait_until_ready,
)
from tests.support.oci_client import push_layers
from tests.support.seeds import SEED
from tests.support.waiting import eventually

TRANSFERS_PER_KILL = 50  # The minimum number of transfers for each kill.
REGIONS = ("eu", "us", "ap")
# The regions that store each repository under the final policy. Residency rules deny all other regions.
PLACEMENT = {
    "one/app": ("eu", "us"),
    "two/app": ("us", "ap"),
    "three/app": ("ap", "eu"),
    "four/app": REGIONS,
    "five/app": REGIONS,
}


def policy_for(placement: Mapping[str, Sequence[str]]) -> dict[str, Any]:
    """Return a policy that places each repository in the given regions and denies all others."""
    return {
        "rules": [
            {"name": name.partition("/")[0], "repositories": [name], "regions": list(regions)}
            for name, regions in placement.items()
        ],
        "residency": [
            {"repositories": [name], "denied_regions": denied}
            for name, regions in placement.items()
            if (denied := sorted(set(REGIONS) - set(regions)))
        ],
    }


@contextmanager
def changing_policies(nodes: Sequence[NodeProcess], rng: random.Random) -> Iterator[list[int]]:
    """Set random policies until the context exits. Yield a list whose only item counts the policies that were set."""
    stop, count = threading.Event(), [0]

    def change() -> None:
        while not stop.wait(rng.uniform(1, 5)):
            placement = {name: rng.sample(REGIONS, rng.randint(1, 3)) for name in PLACEMENT}
            with contextlib.suppress(AssertionError):  # The cluster may have no leader for a long time.
                set_policy(rng.choice(nodes), **policy_for(placement))
                count[0] += 1

    thread = threading.Thread(target=change)
    thread.start()
    try:
        yield count
    finally:
        stop.set()
        thread.join(60)


class ImagePusher:
    """Pushes images that are generated from a seed, and retries each on random nodes until one acknowledges it."""

    def __init__(self, nodes: Sequence[NodeProcess], seed: int) -> None:
        self.blobs: dict[str, set[str]] = {name: set() for name in PLACEMENT}  # Digests by repository.
        self._nodes = nodes
        self._seed = seed
        self._shared = [random.Random(f"{seed} {number}").randbytes(50_000) for number in range(10)]

    @property
    def transfers(self) -> int:
        """The number of blob copies that the final policy requires, excluding the first copy of each blob."""
        return sum(len(blobs) * (len(PLACEMENT[name]) - 1) for name, blobs in self.blobs.items())

    def push(self, number: int) -> None:
        rng = random.Random(f"{self._seed} image {number}")
        repository = rng.choice(list(PLACEMENT))
        layers = [rng.randbytes(rng.choice((100, 3000, 70_000, MIB))) for _ in range(3)]
        layers.append(rng.choice(self._shared))

        def try_push() -> set[str]:
            # A push can fail because of a residency rule, a killed process, or a layer that was garbage collected.
            with (
                contextlib.suppress(AssertionError, httpx.HTTPError),
                rng.choice(self._nodes).client() as client,
            ):
                return push_layers(client, f"v{number}", *layers, repository=repository)
            return set()

        self.blobs[repository] |= eventually(try_push, 120)

    def expected_blobs(self, region: str) -> set[str]:
        """Return the digests of the blobs that `region` must store under the final policy."""
        return {blob for name, blobs in self.blobs.items() if region in PLACEMENT[name] for blob in blobs}


def verified_blobs(node: NodeProcess) -> set[str]:
    """Return the digests of the blobs in the node's store, after verifying the content of each file."""
    files = (node.data_dir / "blobs" / "sha256").glob("*/*")
    corrupt = [file for file in files if hashlib.sha256(file.read_bytes()).hexdigest() != file.name]
    assert not corrupt
    return blobs_at(node)


def blobs_in_state(node: NodeProcess) -> tuple[set[str], set[str]]:
    """Return the blobs that manifests reference in the node's state, and the subset recorded as stored on the node."""

    store = json.loads((node.data_dir / "identity").read_text())["store_id"]

    def read(txn: ReadTxn) -> tuple[set[str], set[str]]:
        rows = txn.query("SELECT DISTINCT digest FROM manifest_blobs JOIN blobs ON blob = id")
        referenced = [Digest.from_bytes(row[0]) for row in rows]
        return {*map(str, referenced)}, {*map(str, txn.blobs_in_store(StoreId(store), referenced))}

    reader = StateReader(node.data_dir / "state")
    try:
        return reader.read_blocking(read)
    finally:
        reader.close()


@pytest.mark.timeout(300 + 20 * KILLS)
def test_placement_converges_after_kills_and_policy_changes(tmp_path: Path) -> None:
    seed = SEED + 1
    with running_cluster(tmp_path, *REGIONS, gateways=2) as cluster:
        # Garbage collection removes unused blobs within a minute, so that the stores can match the policy exactly.
        cluster[REGIONS[0]].change_settings(gc_grace="20s")
        nodes = list(cluster.nodes.values())
        pusher, number = ImagePusher(nodes, seed), 0
        children = ("metadata", "gateway-0", "gateway-1")
        with (
            changing_policies(nodes, random.Random(seed)) as policies,
            Killer(nodes, children, seed) as killer,
            ThreadPoolExecutor(4) as pool,
        ):
            while len(killer.kills) < KILLS or pusher.transfers < KILLS * TRANSFERS_PER_KILL:
                list(pool.map(pusher.push, range(number, number + 12)))
                number += 12
        wait_until_ready(*cluster.nodes.values())
        set_policy(nodes[0], **policy_for(PLACEMENT))
        for node in nodes:
            expected = pusher.expected_blobs(node.directory.name)
            eventually(lambda: blobs_at(node) == expected, 180 + 3 * KILLS)  # noqa: B023
            eventually(lambda: replication_status(node)["backlog"]["blobs"] == 0)  # noqa: B023
        all_blobs, recorded_anywhere = set().union(*pusher.blobs.values()), set[str]()
        for node in nodes:
            referenced, recorded = blobs_in_state(node)
            assert referenced == all_blobs
            assert recorded <= verified_blobs(node) == pusher.expected_blobs(node.directory.name)
            recorded_anywhere |= recorded
        assert recorded_anywhere == all_blobs
        print(f"seed {seed}: {len(killer.kills)} kills, {policies[0]} policies, {pusher.transfers} transfers")
