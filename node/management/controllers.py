"""Controllers: background jobs that run on one member at a time.

The leader's maintenance process runs every controller, and cancels them when the member loses the leadership. The new
leader then starts them afresh. A deposed leader may notice late, so work must be idempotent, and a command must restate
the condition on which it relied.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from consensus.errors import ConsensusError, CursorExpired, LogUnavailable
from consensus.model.names import Digest, RepositoryName
from consensus.model.spec import ResourceSpec
from consensus.proposer import Proposer, current_actor
from consensus.state.commands import Actor, Command, CommandResult, SaveCursor
from consensus.state.events import Event, anchor, controller_cursor, read_events
from consensus.state.resources import list_resources
from consensus.system import clock
from consensus.version import INITIAL_CLUSTER_VERSION
from node.access import ReadGrant, SystemCaller
from node.errors import RegistryError
from node.metadata.outcomes import propose
from node.registry.checks import ContentChecks
from node.registry.purposes import Purpose, Requester
from node.telemetry import metrics
from node.telemetry.audit import Auditor, no_audit

if TYPE_CHECKING:
    from pathlib import Path

    from node.cluster.client import ClusterClient
    from node.config.schema import Config
    from node.metadata.background_reads import BackgroundReader
    from node.metadata.rpc import MetadataClient
    from node.registry.artifacts import ArtifactWriter
    from node.resources.keys import Keyring
    from node.resources.kinds import ResourceKind

POLL_SECONDS = 0.25  # The interval between checks of the leadership, and between checks for new events.
MIN_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 60.0
EVENT_BATCH_SIZE = 100
IDLE_SAVE_SECONDS = 5.0  # The interval between saves of a cursor that has only passed events of other types.

S = TypeVar("S", bound=ResourceSpec)

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Controller:
    """A job that runs on the leader once the cluster version is at least `since`.

    `run` normally loops over `ControllerContext.every` or `ControllerContext.events`. If it raises, it is started again
    after a delay. If it returns, it does not run again until the leader changes. `name` identifies its cursor.

    A job about its own member may set `on_every_member`. It then runs on all members, with or without a quorum.
    """

    name: str
    run: Callable[[ControllerContext], Awaitable[None]]
    since: int = INITIAL_CLUSTER_VERSION
    on_every_member: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ControllerContext:
    """A controller's access to the cluster.

    `read` runs a query on this node's state. `is_clock_in_sync` returns whether a majority of the members agree with
    this node's clock; check it before deleting anything by age. `controllers` names all controllers of this build.
    `inventory` is the file of `node.cluster.inventory_db`, which a standalone node does not have.
    """

    config: Config
    read: BackgroundReader
    metadata: MetadataClient
    proposer: Proposer
    cluster: ClusterClient
    keyring: Keyring
    is_clock_in_sync: Callable[[], Awaitable[bool]]
    inventory: Path | None = None
    artifacts: ArtifactWriter | None = None
    controllers: tuple[str, ...] = ()
    name: str = ""
    audit: Auditor = no_audit

    @property
    def checks(self) -> ContentChecks:
        """The checks that a controller makes before it reads or adds content."""
        return ContentChecks(self.config.node.region, self.read)

    def requester(self, purpose: Purpose) -> Requester:
        """Return this controller as an argument for `checks`."""
        return Requester(purpose, SystemCaller(self.name), self.audit)

    async def fetch_blobs(
        self, purpose: Purpose, repository: RepositoryName, digests: Sequence[Digest]
    ) -> list[ReadGrant]:
        """Authorize reading blobs, and fetch them to this member. Open them with `cluster.this_member.stream_blob`.

        Raises:
            BlobUnknown, RegionDenied: the repository lacks a blob, or is denied in this region.
            StoreError: a blob could not be fetched.
        """
        requester = self.requester(purpose)
        grants = [await self.checks.authorize_read(requester, repository, blob=digest) for digest in digests]
        await self.cluster.this_member.fetch(digests)
        return grants

    async def propose(self, command: Command) -> CommandResult:
        """Apply a command, with this controller as its actor.

        Raises:
            RegistryError: the state machine rejected the command.
            LogFull, LogUnavailable: the log is full or unavailable.
        """
        return await propose(self.proposer, command)

    async def resources(self, kind: ResourceKind[S]) -> dict[str, S]:
        """Return the specs of all resources of a kind, keyed by name, with their secrets decrypted.

        Raises:
            SecretUnavailable: a secret cannot be decrypted.
        """
        stored = await self.read(lambda txn: list_resources(txn, kind.name))
        return {each.name: await self.keyring.decrypt_spec(kind, each.name, each.spec) for each in stored}

    async def every(self, seconds: float) -> AsyncIterator[None]:
        """Yield after each pause of `seconds`, once this node's state includes all acknowledged writes."""
        while True:
            await asyncio.sleep(seconds)
            await self.metadata.sync()
            yield

    async def events(self, types: str = "") -> AsyncIterator[Event]:
        """Yield the events whose type matches a glob, in order and at least once, waiting for new ones.

        The cursor is saved in the log after each batch, so the controller continues there after a failure or on another
        member. A new controller starts at the oldest event that has not been trimmed.
        """
        saved = await self.read(lambda txn: controller_cursor(txn, self.name))
        saved_at = float("-inf")
        cursor = saved
        while True:
            try:
                batch = await self.read(partial(read_events, after=cursor, limit=EVENT_BATCH_SIZE, types=types))
            except CursorExpired:  # The history controller has raised the alarm.
                cursor = (await self.read(anchor)).cursor
                continue
            for event in batch.events:
                yield event
            cursor = batch.cursor
            if cursor != saved and (batch.events or clock.monotonic() - saved_at > IDLE_SAVE_SECONDS):
                await self.propose(SaveCursor(self.name, cursor))
                saved = cursor
                saved_at = clock.monotonic()
            if not batch.more:
                await asyncio.sleep(POLL_SECONDS)


async def run_controllers(controllers: Sequence[Controller], context: ControllerContext) -> None:
    """Run the controllers until cancelled."""
    context = replace(context, controllers=tuple(each.name for each in controllers))
    async with asyncio.TaskGroup() as group:
        for each in controllers:
            if each.on_every_member:
                group.create_task(_supervise(each, replace(context, name=each.name)))
        await _run_while_leading([each for each in controllers if not each.on_every_member], context)


async def _run_while_leading(controllers: Sequence[Controller], context: ControllerContext) -> None:
    while True:
        if (term := await _leading_term(context)) is not None:
            log.info("controllers_started", extra={"term": term})
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(_supervise(each, replace(context, name=each.name))) for each in controllers]
                while await _leading_term(context) == term:  # noqa: ASYNC110
                    await asyncio.sleep(POLL_SECONDS)
                for task in tasks:
                    task.cancel()
            log.info("controllers_stopped", extra={"term": term})
        await asyncio.sleep(POLL_SECONDS)


async def _leading_term(context: ControllerContext) -> int | None:
    """Return the current term if this node is its leader and has caught up, otherwise None."""
    with suppress(LogUnavailable):
        status = await context.metadata.status()
        if status.caught_up and (status.leader == context.config.node.name or not context.config.cluster.members):
            return status.term
    return None


async def _supervise(controller: Controller, context: ControllerContext) -> None:
    current_actor.set(Actor(f"system:{controller.name}"))
    delay = MIN_RESTART_SECONDS
    while True:
        started_at = clock.monotonic()
        try:
            if not controller.on_every_member:
                await context.metadata.sync()
            while await context.read(lambda txn: txn.cluster_version) < controller.since:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            return await controller.run(context)
        except Exception as error:
            is_expected = isinstance(error, ConsensusError | RegistryError | sqlite3.Error | OSError)
            fields = {"controller": controller.name, "reason": str(error) if is_expected else repr(error)}
            log.warning("controller_failed", extra=fields, exc_info=None if is_expected else error)
            metrics.metrics().controller_failures.labels(controller.name).inc()
        delay = MIN_RESTART_SECONDS if clock.monotonic() - started_at > MAX_RESTART_SECONDS else delay
        await asyncio.sleep(delay)
        delay = min(2 * delay, MAX_RESTART_SECONDS)
