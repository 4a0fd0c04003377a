"""Controllers: the background jobs of the maintenance process.

By default, a controller runs only on the leader, and is cancelled when the member loses the leadership. The new leader
then starts it afresh. A deposed leader may notice late, so work must be idempotent, and a command must restate the
condition on which it relied.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

from consensus.model.names import Digest, RepositoryName
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceSpec
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import Actor, Command, CommandResult
from consensus.state.commands.events import SaveCursor
from consensus.state.read.events import controller_cursor
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from consensus.system import clock, tracing
from consensus.system.tasks import task_group
from consensus.version import INITIAL_CLUSTER_VERSION
from node.access import ReadGrant, SystemCaller
from node.cluster.outbound_pause import OUTBOUND_PAUSES, pausing_backup
from node.cluster.roles import limited_roles
from node.cluster.store_owner import StoreGuard
from node.management.events import NewEvents, follow_events
from node.metadata.jobs import run_with_restarts
from node.metadata.outcomes import propose_or_raise
from node.metadata.watch import CLUSTER_VERSION, LEADERSHIP, MEMBERSHIP, StateWatch, Subscription, Topic
from node.registry.artifacts import ArtifactWriter
from node.registry.checks import ContentChecks
from node.registry.intents.parts import WriteIntents, create_intents
from node.registry.purposes import Purpose, Requester
from node.resources.keys import KeyFiles, Keyring
from node.resources.kinds import KindCatalog
from node.telemetry.audit import Auditor, no_audit

if TYPE_CHECKING:
    from pathlib import Path

    from node.cluster.client import ClusterClient
    from node.cluster.this_member import ThisMember
    from node.config.schema import Config
    from node.metadata.background_reads import LocalReader
    from node.metadata.rpc import MetadataClient
    from node.resources.kinds import ResourceKind
    from node.storage.base import NodeStore
    from replication.stores import UploadStore

EVENT_BATCH_SIZE = 100
IDLE_SAVE_SECONDS = 5.0  # The shortest interval between saves of a cursor that has only passed other events.


log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Controller:
    """A job that runs on the leader once the cluster version is at least `since`.

    `run` normally loops over the context's `watch`, `events` or `every`, or calls its `for_each`. If it raises, it is
    started again after a delay. If it returns, it does not run again until the leader changes. `name` identifies its
    cursor.

    A job about its own member may set `on_every_member`. It then runs on all members, with or without a quorum.
    Controllers stop while the blob store belongs to another cluster, except for those that clear `needs_store`.
    A controller that sets `members_only` does not run on a standalone node. One that changes other systems must set
    `writes_elsewhere`, and then does not run in a restored cluster until an operator resumes it.

    A controller that stores event cursors itself returns them from `own_cursors`, so that trimming waits for them.
    """

    name: str
    run: Callable[[ControllerContext], Awaitable[None]]
    since: int = INITIAL_CLUSTER_VERSION
    on_every_member: bool = False
    needs_store: bool = True
    members_only: bool = False
    writes_elsewhere: bool = False
    own_cursors: Callable[[ReadTxn], Sequence[int]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerContext:
    """A controller's access to the cluster. Create it with `create_context`.

    `read_local` queries this node's state. `is_clock_in_sync` returns whether a majority of the members agree with
    this node's clock; check it before deleting anything by age. `controllers` and `kinds` are those of this build.
    `inventory` is the file of `node.cluster.inventory_db`, which a standalone node does not have. `started_ms` is
    the Unix time at which the node started, and `signing_seed` is that of `ProcessSpec`.
    """

    config: Config
    read_local: LocalReader
    metadata: MetadataClient
    proposer: Proposer
    cluster: ClusterClient
    keyring: Keyring
    is_clock_in_sync: Callable[[], Awaitable[bool]]
    state_watch: StateWatch
    blobs: NodeStore
    uploads: UploadStore
    store_guard: StoreGuard
    artifacts: ArtifactWriter
    inventory: Path | None
    started_ms: int
    signing_seed: bytes = field(repr=False)
    kinds: KindCatalog
    audit: Auditor
    controllers: tuple[Controller, ...] = ()
    name: str = ""

    @property
    def this_member(self) -> ThisMember:
        """This member's own state, store and replicator."""
        return self.cluster.this_member

    @property
    def leading_term(self) -> int | None:
        """The current term if this node is its leader and has caught up, otherwise None. Its topic is LEADERSHIP."""
        leadership = self.state_watch.leadership
        is_leader = leadership.leader == self.config.node.name or not self.config.is_member
        return leadership.term if is_leader and leadership.caught_up else None

    @property
    def checks(self) -> ContentChecks:
        """The checks that a controller makes before it reads or adds content."""
        return ContentChecks(self.config.node.region, self.read_local)

    @property
    def intents(self) -> WriteIntents:
        """The access to this member's write intents, and to the blobs that are pending at any member."""
        return create_intents(self.config, self.blobs, self.proposer, self.cluster, self.checks)

    def requester(self, purpose: Purpose) -> Requester:
        """Return this controller as an argument for `checks`."""
        return Requester(purpose, SystemCaller(self.name), self.audit)

    async def fetch_blobs(
        self, purpose: Purpose, repository: RepositoryName, digests: Sequence[Digest]
    ) -> list[ReadGrant]:
        """Authorize reading blobs, and fetch them to this member. Open them with `this_member.stream_blob`.

        Raises:
            BlobUnknown, RegionDenied: the repository lacks a blob, or is denied in this region.
            StoreError: a blob could not be fetched.
        """
        requester = self.requester(purpose)
        grants = [await self.checks.authorize_read(requester, repository, blob=digest) for digest in digests]
        await self.this_member.fetch(digests, repository.value)
        return grants

    async def propose_or_raise(self, command: Command) -> CommandResult:
        """Apply a command, with this controller as its actor.

        Raises:
            RegistryError: the state machine rejected the command.
            LogFull, LogUnavailable: the log is full or unavailable.
        """
        return await propose_or_raise(self.proposer, command)

    async def resources[S: ResourceSpec](self, kind: ResourceKind[S]) -> dict[str, S]:
        """Return the specs of all resources of a kind, keyed by name, with their secrets decrypted.

        Raises:
            SecretUnavailable: a secret cannot be decrypted.
        """
        resources = await self.read_local(lambda txn: list_resources(txn, kind.name))
        return {stored.name: await self.keyring.decrypt_spec(kind, stored.name, stored.spec) for stored in resources}

    def watch(self, *topics: Topic) -> Subscription:
        """Subscribe to changes of resource kinds, or of the other topics in `node.metadata.watch`.

        `async for _ in context.watch(KIND)` runs its body at once, after changes, and at least every 30 seconds. For
        work that is due at a time, keep the subscription and call its `wait(seconds)` after each round.
        """
        return self.state_watch.subscribe(*topics)

    async def until[T](self, query: Callable[[ReadTxn], T | None], *topics: Topic) -> T:
        """Return the first result of `query` that is true. It is repeated after changes to `topics`, or any write."""
        return await self.state_watch.until(self.read_local, query, *topics)

    async def for_each(self, kind: ResourceKind[Any] | str, run: Callable[[StoredResource], Awaitable[None]]) -> None:
        """Keep one call of `run` going for each resource of a kind, which may be internal, until cancelled.

        A call is cancelled when its resource is changed or deleted, and ends before the call for the new version
        starts. A call that raises is restarted like a controller, without disturbing the others.
        """
        kind_name = kind if isinstance(kind, str) else kind.name
        tasks: dict[StoredResource, asyncio.Task[None]] = {}
        async with task_group() as group:
            async for _ in self.watch(kind):
                resources = await self.read_local(lambda txn: list_resources(txn, kind_name))

                for outdated in tasks.keys() - set(resources):
                    task = tasks.pop(outdated)
                    task.cancel()
                    await asyncio.wait([task])

                for stored in resources:
                    if stored not in tasks:
                        tasks[stored] = group.create_task(run_with_restarts(self.name, partial(run, stored)))

    async def every(self, seconds: float) -> AsyncIterator[None]:
        """Yield after each pause of `seconds`, once this node's state includes all acknowledged writes."""
        while True:
            with tracing.between_rounds():
                await asyncio.sleep(seconds)
            await self.metadata.sync()
            yield

    def events(
        self, types: str = "", *, cursor: int | Literal["saved"] | None = "saved", limit: int = EVENT_BATCH_SIZE
    ) -> AsyncIterator[NewEvents]:
        """Yield batches of up to `limit` events whose type matches a glob, waiting for new ones. Some are empty.

        By default, the cursor is saved in the log after each batch. The controller then gets every event at least once,
        also after a failure or on another member, and a new controller starts at the oldest event. A controller that
        keeps its own position passes it as `cursor`, or None to start at the oldest event.

        Raises:
            CursorUnknown: `cursor` is beyond the newest event.
        """
        if cursor == "saved":
            return self._events_from_saved_cursor(types, limit)
        return follow_events(self.state_watch, self.read_local, cursor, types, limit)

    async def _events_from_saved_cursor(self, types: str, limit: int) -> AsyncIterator[NewEvents]:
        saved = await self.read_local(lambda txn: controller_cursor(txn, self.name))
        saved_at = -math.inf
        async for batch in self.events(types, cursor=saved, limit=limit):
            yield batch

            is_save_due = bool(batch.events) or clock.monotonic() - saved_at > IDLE_SAVE_SECONDS
            if batch.cursor != saved and is_save_due:
                await self.propose_or_raise(SaveCursor(self.name, batch.cursor))
                saved = batch.cursor
                saved_at = clock.monotonic()


def create_context(  # noqa: PLR0913
    config: Config,
    *,
    read_local: LocalReader,
    metadata: MetadataClient,
    state_watch: StateWatch,
    cluster: ClusterClient,
    blobs: NodeStore,
    uploads: UploadStore,
    is_clock_in_sync: Callable[[], Awaitable[bool]],
    started_ms: int,
    kinds: KindCatalog,
    inventory: Path | None = None,
    audit: Auditor = no_audit,
    signing_seed: bytes = b"",
) -> ControllerContext:
    """Assemble the context that a node's controllers share. The caller owns the arguments, and closes them."""
    proposer = Proposer(metadata, f"{config.node.name}/maintenance")
    return ControllerContext(
        config=config,
        read_local=read_local,
        metadata=metadata,
        proposer=proposer,
        cluster=cluster,
        keyring=Keyring(KeyFiles(config), read_local, proposer, cluster),
        is_clock_in_sync=is_clock_in_sync,
        state_watch=state_watch,
        blobs=blobs,
        uploads=uploads,
        store_guard=StoreGuard(config, blobs),
        artifacts=ArtifactWriter(uploads, blobs, proposer, ContentChecks(config.node.region, read_local)),
        inventory=inventory,
        started_ms=started_ms,
        signing_seed=signing_seed,
        kinds=kinds,
        audit=audit,
    )


async def run_controllers(controllers: Sequence[Controller], context: ControllerContext) -> None:
    """Run the controllers until cancelled."""
    context = replace(context, controllers=tuple(controllers))
    active = [controller for controller in controllers if context.config.is_member or not controller.members_only]
    on_leader = [controller for controller in active if not controller.on_every_member]
    async with task_group() as group:
        for controller in active:
            if controller.on_every_member:
                group.create_task(_supervise(controller, context))
        if on_leader:
            await _run_while_leading(on_leader, context)


async def _run_while_leading(controllers: Sequence[Controller], context: ControllerContext) -> None:
    changes = context.watch(LEADERSHIP)
    while True:
        while context.leading_term is None:
            await changes.wait()

        term = context.leading_term
        log.info("controllers_started", extra={"term": term})
        async with task_group() as group:
            tasks = [group.create_task(_supervise(controller, context)) for controller in controllers]
            while context.leading_term == term:
                await changes.wait()
            for task in tasks:
                task.cancel()
        log.info("controllers_stopped", extra={"term": term})


async def _supervise(controller: Controller, context: ControllerContext) -> None:
    async def run() -> None:
        if not controller.on_every_member:
            await context.metadata.sync()
        await context.state_watch.until_state_exists()
        if not controller.on_every_member:  # A witness leads only until it has handed over, and must store no blobs.
            await context.until(lambda txn: context.config.node.name not in limited_roles(txn), MEMBERSHIP)
        if controller.since > INITIAL_CLUSTER_VERSION:
            await context.until(lambda txn: txn.cluster_version >= controller.since, CLUSTER_VERSION)
        if controller.writes_elsewhere:
            await context.until(lambda txn: not pausing_backup(txn), OUTBOUND_PAUSES.name)
        await controller.run(replace(context, name=controller.name))

    current_actor.set(Actor(f"system:{controller.name}"))
    await run_with_restarts(controller.name, run)
