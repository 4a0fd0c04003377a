"""The simulated clients. Each one adds a blob through one member, and then sends requests for it to any members."""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from chaos.simulation.intents.checker import Addition, BlobChecker, BlobKey
from chaos.simulation.intents.events import ProcessLoop
from chaos.simulation.intents.member import FAILURES, Gateway, MemberWorld
from chaos.simulation.intents.nemesis import IntentNemesis
from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.images import PurgeImages
from consensus.state.read.view import ReadTxn
from node.errors import BlobUnknown, ManifestIncomplete
from node.metadata.lease_reads import ReadOptions, read_options
from node.registry.manifest_push import ManifestPush
from node.registry.purposes import CONTINUATION

_REPOSITORIES = (RepositoryName("team/app"), RepositoryName("team/web"))
_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
_BLOB_BYTES = 8
_RECENT_BLOBS = 4
_MAX_HELD_SECONDS = 6.0

Request = Callable[[Gateway, BlobKey, float], Awaitable[object]]  # The last argument is the time of its start.


class Workload:
    """The clients of one run.

    `manifests` has the blobs of each acknowledged manifest that no client has tried to delete.
    """

    def __init__(self, world: MemberWorld, checker: BlobChecker, nemesis: IntentNemesis) -> None:
        self.loop = ProcessLoop("clients", world.events)
        self.clients: set[asyncio.Task[None]] = set()
        self.manifests: dict[Digest, list[BlobKey]] = {}
        self._world = world
        self._events = world.events
        self._rng = world.events.rng
        self._checker = checker
        self._nemesis = nemesis
        self._contents: dict[Digest, bytes] = {}
        self._arrival_rate = self._rng.choice((1.0, 2.0, 3.0))
        self._fault_probability = self._rng.choice((0.2, 0.4, 0.7))
        self._home_probability = self._rng.choice((0.5, 0.9, 1.0))
        self._requests: list[Request] = [self.head, self.get, self.delete, self.purge, self.erase]
        self._requests += [self._push_manifest, self._delete_manifest, self.upload, self._mount]
        self._weights = [self._rng.choice((1, 1, 4)) for _ in self._requests]

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Start one client. Any exception from it ends the simulation."""
        client = self.loop.create_task(work)
        self.clients.add(client)
        client.add_done_callback(self._on_client_done)

    def start_random_clients(self) -> None:
        """Start clients at random times until the faults stop."""
        if not self._events.faults_stopped:
            self.start(self._run_client())
            self._events.later(self._rng.expovariate(self._arrival_rate), self.start_random_clients)

    def choose_repository(self) -> RepositoryName:
        """Return a random repository."""
        return self._rng.choice(_REPOSITORIES)

    def _on_client_done(self, client: asyncio.Task[None]) -> None:
        self.clients.remove(client)
        if not client.cancelled():
            client.result()

    async def _run_client(self) -> None:
        rng = self._rng
        key = self._choose_blob()
        members = list(self._world.members.values())
        home = members[_REPOSITORIES.index(key.repository)]
        member = home if rng.random() < self._home_probability else rng.choice(members)
        gateway = rng.choice(member.gateways)

        is_faulty = self._events.is_fault_due(self._fault_probability)
        member.replica.proposal_delay_seconds = rng.uniform(0, _MAX_HELD_SECONDS) if is_faulty else 0.0
        is_mountable = any(key.digest == blob.digest for blobs in self.manifests.values() for blob in blobs)
        await self.send(self._mount if is_mountable else self.upload, gateway, key)
        member.replica.proposal_delay_seconds = 0.0
        if is_faulty:
            self._events.later(rng.choice((0.0, 0.01, 1.0)), partial(self._nemesis.strike, gateway))

        for request in rng.choices(self._requests, self._weights, k=rng.randint(1, 5)):
            await asyncio.sleep(rng.choice((0.0, 0.0, 0.2, 2.0)) * rng.random())
            member = rng.choice(list(self._world.members.values()))
            await self.send(request, rng.choice(member.gateways), key)

    def _choose_blob(self) -> BlobKey:
        repository = self.choose_repository()
        if self._contents and self._rng.random() < 0.4:
            return BlobKey(repository, self._rng.choice(list(self._contents)[-_RECENT_BLOBS:]))
        return self.new_blob(repository)

    def new_blob(self, repository: RepositoryName) -> BlobKey:
        """Return a blob that no client has used yet."""
        content = len(self._contents).to_bytes(_BLOB_BYTES, "big")
        digest = Digest("sha256", hashlib.sha256(content).hexdigest())
        self._contents[digest] = content
        return BlobKey(repository, digest)

    async def send(self, request: Request, gateway: Gateway, key: BlobKey) -> None:
        """Send a request to a gateway, and wait until it has succeeded or failed."""
        await asyncio.sleep(0.001)  # The checker orders a request only after the responses of an earlier time.
        started_at = self._events.now
        name = request.__name__.strip("_")

        async def serve() -> object:
            read_options.set(ReadOptions(writes=True))  # A stale read may return anything, so none is allowed.
            return await request(gateway, key, started_at)

        self._events.record("request", name, gateway.member.name, key)
        self._world.counts["requests"] += 1
        try:
            response = await gateway.run(serve)
        except FAILURES as error:
            response = type(error).__name__
        self._events.record("response", name, gateway.member.name, key, response)

    # The requests, which run in the gateway

    async def upload(self, gateway: Gateway, key: BlobKey, _: float) -> None:
        """Upload a blob in one request."""

        async def chunks() -> AsyncIterator[bytes]:
            yield self._contents[key.digest]

        addition = self._start_addition(gateway, key)
        await gateway.registry.uploads.push(CONTINUATION, key.repository, chunks(), key.digest)
        self._acknowledge(addition, gateway, key)

    async def _mount(self, gateway: Gateway, key: BlobKey, started_at: float) -> bool:
        source = other_repository(key)
        addition = self._start_addition(gateway, key, source)
        is_mounted = await gateway.registry.mount_blob(CONTINUATION, key.repository, key.digest, source)
        if is_mounted:
            self._acknowledge(addition, gateway, key)
            return True

        addition.answered_at = self._events.now
        # A mount may also be declined because it raced with a deletion, or because the member cannot find the data.
        searched = (key, BlobKey(source, key.digest))
        if key.digest in gateway.member.store.sizes and not any(map(self._checker.was_ever_deleted, searched)):
            for blob in searched:
                self._checker.check_missing(blob, started_at, _unreachable(gateway, started_at))
        return False

    def _start_addition(self, gateway: Gateway, key: BlobKey, source: RepositoryName | None = None) -> Addition:
        addition = Addition(gateway.member.name, gateway.member.id, self._world.log.stable, source)
        self._checker.additions[key].append(addition)
        return addition

    def _acknowledge(self, addition: Addition, gateway: Gateway, key: BlobKey) -> None:
        addition.acknowledged_at = addition.answered_at = self._events.now
        self._world.counts["acknowledged_blobs"] += 1
        self._world.counts["pending_blobs"] += not gateway.member.replica.reader.read_blocking(partial(is_linked, key))

    async def head(self, gateway: Gateway, key: BlobKey, started_at: float) -> bool:
        """Look up a blob as HEAD does, and return whether it was found."""
        try:
            await gateway.registry.blob(*key)
        except BlobUnknown:
            self._checker.check_missing(key, started_at, _unreachable(gateway, started_at))
            return False
        self._checker.check_found(key, started_at)
        return True

    async def get(self, gateway: Gateway, key: BlobKey, started_at: float) -> bool:
        """Look up a blob as GET does, and return whether it was found."""
        try:
            await gateway.registry.blob(*key, will_read=True)
        except BlobUnknown:
            self._checker.check_missing(key, started_at)
            return False
        self._checker.check_found(key, started_at)
        return True

    async def delete(self, gateway: Gateway, key: BlobKey, started_at: float) -> bool:
        """Delete a blob, and return whether it was found."""
        try:
            await gateway.registry.delete_blob(*key)
        except BlobUnknown:
            self._checker.check_missing(key, started_at)
            self._checker.on_deletion_missed(key, started_at, self._events.now)
            return False
        self._on_deleted(key, started_at)
        return True

    async def purge(self, gateway: Gateway, key: BlobKey, started_at: float) -> bool:
        """Purge a blob in the steps of `purge_digest`, which plans, proposes and plans again."""
        await gateway.registry.intents.lookup.commit_everywhere(key.digest)
        if not await gateway.consistency.read(partial(is_linked, key)):
            return False
        await gateway.proposer.propose(PurgeImages(key.repository, (), (key.digest,)))
        if await gateway.consistency.read(partial(is_linked, key)):
            return False
        self._on_deleted(key, started_at)
        return True

    def _on_deleted(self, key: BlobKey, started_at: float) -> None:
        self._checker.on_deleted(key, started_at, self._events.now)
        self._world.counts["deletions"] += 1

    async def erase(self, gateway: Gateway, key: BlobKey, _: float) -> None:
        """Start to erase the blob from the store of the gateway's member, and let the client continue."""
        controllers = gateway.member.controllers

        async def erase() -> None:
            with suppress(*FAILURES):
                await controllers.erase(key.digest)
                for repository in _REPOSITORIES:
                    self._checker.check_stored(BlobKey(repository, key.digest))

        if not controllers.loop.is_killed:
            controllers.spawn(erase)

    async def _push_manifest(self, gateway: Gateway, key: BlobKey, started_at: float) -> bool:
        known = [blob for blob in self._checker.additions if blob.repository == key.repository]
        blobs = [key, *known[-self._rng.randint(1, 2) :]]
        push = ManifestPush(_manifest(blobs, started_at), _MEDIA_TYPE, None, ())
        try:
            result = await gateway.registry.push_manifest(key.repository, push)
        except ManifestIncomplete as error:
            for digest in error.missing:
                self._checker.check_missing(BlobKey(key.repository, digest), started_at)
            return False

        for blob in blobs:
            self._checker.check_reference(
                blob, is_linked=gateway.member.replica.reader.read_blocking(partial(is_linked, blob))
            )
            self._checker.check_found(blob, started_at)
        self.manifests[result.digest] = blobs
        self._world.counts["manifests"] += 1
        return True

    async def _delete_manifest(self, gateway: Gateway, key: BlobKey, _: float) -> None:
        for digest in [digest for digest, blobs in self.manifests.items() if key in blobs]:
            if self.manifests.pop(digest, None):
                await gateway.registry.delete_manifest(key.repository, digest)


def other_repository(key: BlobKey) -> RepositoryName:
    """Return the repository of the simulation that is not the blob's."""
    (other,) = [repository for repository in _REPOSITORIES if repository != key.repository]
    return other


def is_linked(key: BlobKey, txn: ReadTxn) -> bool:
    """Return whether the state has the blob in its repository."""
    return txn.blob(*key) is not None


def _unreachable(gateway: Gateway, started_at: float) -> list[str]:
    """Return the members that have left a call of the gateway unanswered since a request started."""
    return [member for member, unanswered_at in gateway.unanswered_at.items() if unanswered_at >= started_at]


def _manifest(blobs: list[BlobKey], created_at: float) -> bytes:
    config, *layers = [
        {"mediaType": "application/octet-stream", "digest": str(blob.digest), "size": _BLOB_BYTES} for blob in blobs
    ]
    annotations = {"created": str(created_at)}
    manifest = {"schemaVersion": 2, "mediaType": _MEDIA_TYPE, "config": config, "layers": layers}
    return json.dumps({**manifest, "annotations": annotations}).encode()
