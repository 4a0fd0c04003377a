"""The client workload: weighted random actions on a few tags, so that clients contend.

Each digest is pushed only once.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from random import Random

from chaos.checkers.operations import Operation
from chaos.harness import images
from chaos.harness.images import Descriptor, ManifestBytes
from chaos.histories.recorder import HistoryClient, RequestNotSent

_RETRY_SECONDS = 0.2  # The pause after a refused connection.
_PAGE_SIZES = (1, 2, 100)
_BLOB_BYTES = (64, 4096)
_READ_ACTIONS = frozenset({"get", "poll_regions", "get_manifest", "list", "list_all", "pull_image"})
_POLL_ROUNDS = 4  # How many times `poll_regions` reads from each region.
_RECENT_BLOBS = 8  # New manifests reference blobs from this many of the repository's latest.


@dataclass(frozen=True, slots=True)
class HistoryWorkload:
    """The actions that clients run, with their weights, and the repositories and tags that they use.

    `home_probability` is the probability that a client sends a request to its own region. `pause_seconds` is the
    maximum pause between two actions. `readers` clients only read, and only in their own region, so a blocked write
    never stops them.
    """

    repositories: tuple[str, ...] = ("alpha", "beta/one")
    tags: tuple[str, ...] = ("a", "b", "c", "d", "e")
    home_probability: float = 0.6
    readers: int = 3
    pause_seconds: float = 0.03
    weights: tuple[tuple[str, int], ...] = (
        ("overwrite", 6),
        ("compare_and_swap", 4),
        ("create", 2),
        ("delete", 2),
        ("conditional_delete", 1),
        ("delete_manifest", 1),
        ("get", 14),
        ("poll_regions", 3),
        ("get_manifest", 2),
        ("list", 4),
        ("list_all", 1),
        ("push", 3),
        ("pull_image", 3),
    )


@dataclass(eq=False, slots=True)
class PushedBlobs:
    """The blobs that have been pushed, by repository. All clients share it."""

    blobs: defaultdict[str, list[Descriptor]] = field(default_factory=lambda: defaultdict(list))


class HistoryWorker:
    """A client in the region `home` that runs random actions of the workload."""

    def __init__(
        self,
        client: HistoryClient,
        regions: Sequence[str],
        home: str,
        *,
        workload: HistoryWorkload,
        pushed_blobs: PushedBlobs,
        rng: Random,
        read_only: bool = False,
    ) -> None:
        self._client = client
        self._regions = list(regions)
        self._home = home
        self._workload = workload
        self._pushed_blobs = pushed_blobs
        self._rng = rng
        self._read_only = read_only
        # The last digest that this client observed for each (repository, tag).
        self._last_digests: dict[tuple[str, str], str] = {}
        self._actions: dict[str, Callable[[str, str], Awaitable[object]]] = {
            "overwrite": self.overwrite,
            "compare_and_swap": self.compare_and_swap,
            "create": self.create,
            "delete": self.delete,
            "conditional_delete": self.conditional_delete,
            "delete_manifest": self.delete_manifest,
            "get": self.get,
            "poll_regions": self.poll_regions,
            "get_manifest": self.get_manifest,
            "list": self.list,
            "list_all": self.list_all,
            "push": self.push,
            "pull_image": self.pull_image,
        }

    async def run(self, stop: asyncio.Event) -> None:
        """Run actions until `stop` is set. An action in progress is completed."""
        allowed = [
            (name, weight) for name, weight in self._workload.weights if not self._read_only or name in _READ_ACTIONS
        ]
        names, weights = zip(*allowed, strict=True)
        while not stop.is_set():
            (action,) = self._rng.choices(names, weights)
            repository = self._rng.choice(self._workload.repositories)
            tag = self._rng.choice(self._workload.tags)
            try:
                await self._actions[action](repository, tag)
            except RequestNotSent:
                await asyncio.sleep(_RETRY_SECONDS)
            await asyncio.sleep(self._rng.random() * self._workload.pause_seconds)

    # Tags

    async def overwrite(self, repository: str, tag: str) -> None:
        """Put a new manifest under the tag unconditionally."""
        if manifest := await self._new_manifest(repository):
            await self._after_write(await self._client.put(self._choose_region(), repository, tag, manifest))

    async def compare_and_swap(self, repository: str, tag: str) -> None:
        """Put a new manifest if the tag still has the digest that this client last observed."""
        last_digest = self._last_digests.get((repository, tag))
        if last_digest is None:
            await self.get(repository, tag)
        elif manifest := await self._new_manifest(repository):
            await self._after_write(
                await self._client.put(self._choose_region(), repository, tag, manifest, if_match=last_digest)
            )

    async def create(self, repository: str, tag: str) -> None:
        """Put a new manifest if the tag does not exist."""
        if manifest := await self._new_manifest(repository):
            await self._after_write(
                await self._client.put(self._choose_region(), repository, tag, manifest, if_absent=True)
            )

    async def delete(self, repository: str, tag: str) -> None:
        """Delete the tag unconditionally."""
        await self._after_write(await self._client.delete(self._choose_region(), repository, tag))

    async def conditional_delete(self, repository: str, tag: str) -> None:
        """Delete the tag if it still has the digest that this client last observed."""
        match = self._last_digests.get((repository, tag))
        await self._after_write(await self._client.delete(self._choose_region(), repository, tag, if_match=match))

    async def delete_manifest(self, repository: str, tag: str) -> None:
        """Delete the manifest that this client last observed, and with it the tag if it still points there."""
        if digest := self._last_digests.pop((repository, tag), None):
            await self._after_write(await self._client.delete(self._choose_region(), repository, digest))

    async def get(self, repository: str, tag: str) -> None:
        """Read the tag."""
        self._observe(await self._client.get(self._choose_region(), repository, tag))

    async def poll_regions(self, repository: str, tag: str) -> None:
        """Read the tag in each region in turn, without pausing.

        If one region exposes a write too early, the read in the next region reveals it, because the write arrives there
        a few milliseconds later.
        """
        for region in self._rng.sample(self._regions, len(self._regions)) * _POLL_ROUNDS:
            self._observe(await self._client.get(region, repository, tag))

    async def get_manifest(self, repository: str, tag: str) -> None:
        """Read the manifest that this client last observed, by its digest."""
        if digest := self._last_digests.get((repository, tag)):
            await self._client.get(self._choose_region(), repository, digest)

    async def list(self, repository: str, _: str) -> None:
        """List one page, starting at a random tag."""
        after = self._rng.choice(("", *self._workload.tags))
        await self._client.list(self._choose_region(), repository, after=after, limit=self._rng.choice(_PAGE_SIZES))

    async def list_all(self, repository: str, _: str) -> None:
        """List all tags page by page, choosing a region for each page."""
        after = ""
        limit = self._rng.choice(_PAGE_SIZES)
        for _page in self._workload.tags:
            page = await self._client.list(self._choose_region(), repository, after=after, limit=limit)
            if not page.has_more:
                return
            after = page.names[-1]

    # Blobs

    async def push(self, repository: str, _: str) -> Descriptor | None:
        """Push a new blob, then pull it in another region."""
        data = self._rng.randbytes(self._rng.randint(*_BLOB_BYTES))
        region = self._choose_region()
        pushed = await self._client.push(region, repository, data)
        if not pushed.is_ok:
            return None
        descriptor = Descriptor(pushed.name, len(data))
        self._pushed_blobs.blobs[repository].append(descriptor)
        await self._client.pull(self._other_region(region), repository, descriptor.digest)
        return descriptor

    async def pull_image(self, repository: str, tag: str) -> None:
        """Pull a manifest by tag and then its blobs, choosing a region for each request."""
        manifest = await self._client.get(self._choose_region(), repository, tag)
        self._observe(manifest)
        for digest in manifest.blob_digests:
            await self._client.pull(self._choose_region(), repository, digest)

    async def _new_manifest(self, repository: str) -> ManifestBytes | None:
        recent = self._pushed_blobs.blobs[repository][-_RECENT_BLOBS:]
        if not recent:
            pushed = await self.push(repository, "")
            if pushed is None:
                return None
            recent = [pushed]

        blobs = self._rng.sample(recent, min(len(recent), 2))
        return images.image_manifest(blobs, self._rng)

    # Helpers

    async def _after_write(self, write: Operation) -> None:
        """Record the result of a write. Half of the successful ones are read back at once in another region."""
        self._observe(write)
        if write.is_ok and self._rng.random() < 0.5:
            await asyncio.sleep(0)
            region = self._other_region(write.region)
            tag = write.name if write.kind == "tag" else self._rng.choice(self._workload.tags)
            if self._rng.random() < 0.8:
                self._observe(await self._client.get(region, write.repository, tag))
            else:
                await self._client.list(region, write.repository, after="", limit=max(_PAGE_SIZES))

    def _observe(self, operation: Operation) -> None:
        """Remember the tag's digest as this operation observed it."""
        key = operation.repository, operation.name
        if operation.kind != "tag" or operation.is_indeterminate:
            return
        digest = operation.value if operation.verb == "put" and operation.is_ok else operation.response_digest
        if digest is None:
            self._last_digests.pop(key, None)
        else:
            self._last_digests[key] = digest

    def _choose_region(self) -> str:
        at_home = self._read_only or self._rng.random() < self._workload.home_probability
        return self._home if at_home else self._rng.choice(self._regions)

    def _other_region(self, region: str) -> str:
        return self._rng.choice([candidate for candidate in self._regions if candidate != region])
