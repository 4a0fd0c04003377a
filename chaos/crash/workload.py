"""The workload of the crash tests.

Concurrent clients push, tag, compare-and-swap, mount, delete and pull, and record every result in the history.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import NamedTuple

from chaos.harness import images, oci
from chaos.harness.client import RecordingClient, RequestIndeterminate, RequestRejected, UnexpectedResponse
from chaos.harness.history import PendingUpload, RegisterKey, Swap, Write, possible_values
from chaos.harness.images import Descriptor, ManifestBytes
from consensus.system.clock import monotonic

REPOSITORIES = ("alpha", "beta/one", "beta/two", "gamma/deep/er")
TAGS = tuple(f"tag-{number}" for number in range(6))
CAS_TAG = "swapped"  # This tag is only updated by compare-and-swap, and always to a new manifest.

_MAX_CHUNKS = 4


class _Image(NamedTuple):
    manifest: ManifestBytes
    blobs: list[Descriptor]


async def run_workload(client: RecordingClient, *, seed: str, count: int, pause_seconds: float = 0.0) -> None:
    """Run `count` concurrent clients until all of them have seen that `client.stopped` is set.

    Each client pauses for up to `pause_seconds` between operations.
    """
    async with asyncio.TaskGroup() as group:
        for number in range(count):
            worker = WorkloadClient(client, Random(f"{seed}/{number}"), f"{seed.replace('/', '-')}-{number}")
            group.create_task(worker.run(pause_seconds))


class WorkloadClient:
    """A client that performs random operations. Its unique `name` is used for tags that no other client writes."""

    def __init__(self, client: RecordingClient, rng: Random, name: str) -> None:
        self._client = client
        self._history = client.history
        self._rng = rng
        self._name = name
        self._unique_tags = 0
        self._actions: tuple[tuple[int, Callable[[str], Awaitable[None]]], ...] = (
            (10, self.push_image),
            (2, self.push_index),
            (1, self.push_large),
            (4, self.retag),
            (3, self.swap),
            (2, self.delete_tag),
            (2, self.push_and_delete_manifest),
            (2, self.push_and_delete_blob),
            (2, self.push_slowly),
            (1, self.abandon_upload),
            (1, self.cancel_upload),
            (4, self.pull),
        )

    async def run(self, pause_seconds: float = 0.0) -> None:
        """Perform random operations until the client is stopped, pausing up to `pause_seconds` before each."""
        weights = [weight for weight, _ in self._actions]
        while not self._client.stopped:
            await asyncio.sleep(self._rng.random() * pause_seconds)
            _, action = self._rng.choices(self._actions, weights)[0]
            try:
                await action(self._rng.choice(REPOSITORIES))
            except RequestIndeterminate:
                # If the node was killed on purpose, `stopped` is already set. Otherwise the error has been recorded.
                await asyncio.sleep(0.01)
            except RequestRejected, UnexpectedResponse:
                continue

    # Blobs

    async def push_blob(self, repository: str) -> Descriptor:
        """Push a new blob with one of the upload methods of the OCI distribution specification, chosen at random.

        Raises:
            RequestIndeterminate: a request got no response or a 5xx.
            UnexpectedResponse: a request got another unexpected status.
        """
        data = images.random_blob(self._rng)
        descriptor = Descriptor(images.digest_of(data), len(data))
        upload_method = self._rng.choice((self._post_monolithic, self._post_put, self._post_patch_put))
        await self._record_write(
            RegisterKey("blob", repository, descriptor.digest),
            descriptor.digest,
            upload_method(repository, data, descriptor.digest),
        )
        return descriptor

    async def _post_monolithic(self, repository: str, data: bytes, digest: str) -> None:
        self._history.pushed_blobs.add((self._client.address, digest))
        response = await self._client.send(oci.post_blob(repository, data, digest), also={202})
        if response.status_code == 202:  # The specification allows a registry to decline a single-request upload.
            await self._client.finish_upload(self._client.track_upload(repository, response, data, digest), data)

    async def _post_put(self, repository: str, data: bytes, digest: str) -> None:
        upload = await self._client.start_upload(repository, data, digest)
        await self._client.finish_upload(upload, data)

    async def _post_patch_put(self, repository: str, data: bytes, digest: str) -> None:
        upload = await self._client.start_upload(repository, data, digest)
        bytes_in_put = len(data) // 3 if self._rng.random() < 0.5 else 0
        sent = await self._send(upload, 0, len(data) - bytes_in_put)
        await self._client.finish_upload(upload, data[sent:])

    async def _send(self, upload: PendingUpload, start: int, end: int) -> int:
        step = max(16, -(-(end - start) // self._rng.randint(1, _MAX_CHUNKS)))
        for offset in range(start, end, step):
            chunk = upload.content[offset : min(offset + step, end)]
            await self._client.send_chunk(upload, offset, chunk, len(chunk))
        return end

    async def mount(self, repository: str) -> Descriptor | None:
        """Mount a blob from another repository. Return None if that repository has no blobs yet."""
        source = self._rng.choice([name for name in REPOSITORIES if name != repository])
        available = self._history.pool["blob", source]
        if not available:
            return None
        blob = self._rng.choice(available)
        request = oci.mount_blob(repository, blob.digest, source)
        await self._record_write(RegisterKey("blob", repository, blob.digest), blob.digest, self._send_mount(request))
        return blob

    async def _send_mount(self, request: oci.Request) -> None:
        """Send a mount. Only during an outage may a region ask for an upload, because it cannot reach the blob."""
        response = await self._client.send(request, also={202})
        if response.status_code == 202:
            if not self._client.has_region_outage:
                self._history.unexpected_responses.append(f"{request}: 202")
            raise RequestIndeterminate

    async def push_and_delete_blob(self, repository: str) -> None:
        """Push a blob that no manifest refers to, and usually delete it again."""
        blob = await self.push_blob(repository)
        if self._rng.random() < 0.7:
            deletion = self._client.send(oci.delete_blob(repository, blob.digest))
            await self._record_write(RegisterKey("blob", repository, blob.digest), None, deletion)

    async def push_slowly(self, repository: str) -> None:
        """Upload a blob slowly, so that the kill often interrupts the request body."""
        data = self._rng.randbytes(self._rng.randint(8, 256) * 1024)
        digest = images.digest_of(data)
        upload = await self._client.start_upload(repository, data, digest)
        await self._client.send_chunk(upload, 0, self._trickle(data), len(data))
        await self._record_write(
            RegisterKey("blob", repository, digest), digest, self._client.finish_upload(upload, b"")
        )

    async def _trickle(self, data: bytes) -> AsyncIterator[bytes]:
        step = -(-len(data) // 16)
        for offset in range(0, len(data), step):
            yield data[offset : offset + step]
            await asyncio.sleep(self._rng.random() * 0.03)

    async def abandon_upload(self, repository: str) -> None:
        """Start an upload and leave it unfinished. The next check resumes it."""
        data = images.random_blob(self._rng)
        upload = await self._client.start_upload(repository, data, images.digest_of(data))
        await self._send(upload, 0, len(data) * self._rng.randint(0, 3) // 3)

    async def cancel_upload(self, repository: str) -> None:
        """Start an upload, send half of the content and cancel it."""
        data = images.random_blob(self._rng)
        upload = await self._client.start_upload(repository, data, images.digest_of(data))
        await self._send(upload, 0, len(data) // 2)
        await self._client.cancel_upload(upload)

    # Manifests and tags

    async def _new_image(self, repository: str) -> _Image:
        blobs = []
        for _ in range(self._rng.randint(1, 3)):
            available = self._history.pool["blob", repository]
            draw = self._rng.random()
            mounted = await self.mount(repository) if draw < 0.25 else None
            if mounted:
                blobs.append(mounted)
            elif available and draw < 0.5:
                blobs.append(self._rng.choice(available))
            else:
                blobs.append(await self.push_blob(repository))
        return _Image(images.image_manifest(blobs, self._rng), blobs)

    def _share_blobs(self, repository: str, image: _Image) -> None:
        """Let all clients reuse the blobs of an acknowledged image.

        Before that, a blob may be pending at one member, and the others answer 503 for it while that member is down.
        """
        self._history.pool["blob", repository].extend(image.blobs)

    async def push_image(self, repository: str) -> None:
        """Push an image's blobs and then its manifest, either by tag or by digest."""
        image = await self._new_image(repository)
        manifest = image.manifest
        await self._put(repository, self._rng.choice(TAGS) if self._rng.random() < 0.7 else None, manifest)
        self._share_blobs(repository, image)
        self._history.pool["manifest", repository].append(Descriptor(manifest.digest, len(manifest.content)))

    async def push_index(self, repository: str) -> None:
        """Push an index that lists existing images."""
        available = self._history.pool["manifest", repository]
        if available:
            children = [self._rng.choice(available) for _ in range(self._rng.randint(1, 3))]
            await self._put(repository, self._rng.choice(TAGS), images.image_index(children, self._rng))

    async def push_large(self, repository: str) -> None:
        """Push a manifest that is large enough to need several log commands."""
        await self._put(repository, self._rng.choice(TAGS), images.large_manifest(self._rng))

    async def retag(self, repository: str) -> None:
        """Push an existing manifest under an additional tag."""
        available = self._history.pool["manifest", repository]
        if available:
            digest = self._rng.choice(available).digest
            response = await self._client.send(oci.get_manifest(repository, digest))
            manifest = ManifestBytes(response.headers["content-type"], response.content)
            await self._put(repository, self._rng.choice(TAGS), manifest)

    async def swap(self, repository: str) -> None:
        """Move `CAS_TAG` to a new image with a compare-and-swap."""
        image = await self._new_image(repository)
        manifest = image.manifest
        response = await self._client.send(oci.get_manifest(repository, CAS_TAG).as_head(), also={404})
        current = response.headers["docker-content-digest"] if response.status_code == 200 else None
        condition = oci.precondition(current, if_absent=not current)
        if await self._put(repository, CAS_TAG, manifest, condition=condition):
            self._history.swaps.append(Swap(RegisterKey("tag", repository, CAS_TAG), current, manifest.digest))
            self._share_blobs(repository, image)

    async def delete_tag(self, repository: str) -> None:
        """Delete a tag. A 404 is expected if another client deleted it first."""
        tag = self._rng.choice(TAGS)
        key = RegisterKey("tag", repository, tag)
        write = self._begin(key, None)
        async with self._remove_if_rejected([(key, write)]):
            response = await self._client.send(oci.delete_manifest(repository, tag), also={404})
        if response.status_code == 202:
            self._history.acknowledge(write, monotonic())
        else:
            self._history.reject(key, write)

    async def push_and_delete_manifest(self, repository: str) -> None:
        """Push a manifest under a unique tag and then delete it by digest, which must remove both atomically."""
        self._unique_tags += 1
        tag = f"own-{self._name}-{self._unique_tags}"[:128]
        image = await self._new_image(repository)
        manifest = image.manifest
        await self._put(repository, tag, manifest)
        self._share_blobs(repository, image)
        keys = [RegisterKey("tag", repository, tag), RegisterKey("manifest", repository, manifest.digest)]
        writes = [(key, self._begin(key, None)) for key in keys]
        async with self._remove_if_rejected(writes):
            await self._client.send(oci.delete_manifest(repository, manifest.digest))
        for _, write in writes:
            self._history.acknowledge(write, monotonic())

    async def pull(self, repository: str) -> None:
        """Read a tag and check its value against the history, allowing for the staleness that the response reports.

        A value that no order of the known writes can explain is recorded as an unexpected response.
        """
        key = RegisterKey("tag", repository, self._rng.choice(TAGS))
        started = monotonic()
        response = await self._client.send(oci.get_manifest(repository, key.name), also={404})

        digest = images.digest_of(response.content) if response.status_code == 200 else None
        stale_seconds = int(response.headers.get("meridian-stale", 0))
        allowed = possible_values(self._history.writes.get(key, ()), started - stale_seconds, monotonic())
        if digest not in allowed:
            message = f"{key}: read {digest} (up to {stale_seconds} s stale), expected one of {allowed}"
            self._history.unexpected_responses.append(message)

    async def _put(
        self, repository: str, tag: str | None, manifest: ManifestBytes, *, condition: dict[str, str] | None = None
    ) -> bool:
        keys = [RegisterKey("manifest", repository, manifest.digest)]
        if tag:
            keys.append(RegisterKey("tag", repository, tag))

        writes = [(key, self._begin(key, manifest.digest)) for key in keys]
        async with self._remove_if_rejected(writes):
            succeeded = await self._client.put_manifest(
                repository, tag or manifest.digest, manifest, condition=condition
            )

        for key, write in writes:
            if succeeded:
                self._history.acknowledge(write, monotonic())
            else:
                self._history.reject(key, write)
        return succeeded

    async def _record_write(self, key: RegisterKey, value: str | None, request: Awaitable[object]) -> None:
        write = self._begin(key, value)
        async with self._remove_if_rejected([(key, write)]):
            await request
        self._history.acknowledge(write, monotonic())

    def _begin(self, key: RegisterKey, value: str | None) -> Write:
        return self._history.begin(key, value, monotonic(), address=self._client.address)

    @asynccontextmanager
    async def _remove_if_rejected(self, writes: list[tuple[RegisterKey, Write]]) -> AsyncIterator[None]:
        try:
            yield
        except RequestRejected:
            for key, write in writes:
                self._history.reject(key, write)
            raise
