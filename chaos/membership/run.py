"""One run in which a real cluster grows from one voter to five, loses its leader's disk, and shrinks to three.

Clients run the workload of `chaos.histories` throughout, and nodes are killed at random times during each change. Once
there are two regions, a DurabilityRule requires two copies of each image. The run passes if the history has no anomaly,
every acknowledged image can be pulled from every member, and the members have the same state.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from random import Random

import httpx

from chaos.checkers.finding import Finding
from chaos.checkers.operations import History, Operation
from chaos.checkers.suite import check_history
from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeNotReady
from chaos.harness.policy import replace_policy_request
from chaos.histories.recorder import HistoryClient, HistoryRecorder, RequestNotSent
from chaos.histories.workload import HistoryWorker, HistoryWorkload, PushedBlobs
from consensus.system.clock import monotonic

# Manifests are never deleted, so that each acknowledged one must exist at the end.
_WEIGHTS = tuple((action, weight) for action, weight in HistoryWorkload().weights if action != "delete_manifest")
_WORKLOAD = replace(HistoryWorkload(), readers=1, pause_seconds=0.1, weights=_WEIGHTS)
_POLICY = replace_policy_request(
    {"durability": [{"repositories": ["**"], "copies": 2, "wait_on_push": True, "deadline_seconds": 4}]}
)
_CLIENTS = 5
_WRITES_PER_STEP = 10  # The acknowledged images that must follow each change before the next one begins.
_MAX_KILL_DELAY_SECONDS = 4.0
_TIMEOUT_SECONDS = 150.0
_RETRY_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class MembershipReport:
    """The result of a run. `steps` describes the changes and the kills in the order in which they happened."""

    history: History
    findings: tuple[Finding, ...]
    steps: tuple[str, ...]


async def run(seed: int, work_dir: Path) -> MembershipReport:
    """Run the changes in the empty directory `work_dir`, and leave the nodes' data and logs there.

    Raises:
        NodeNotReady: a change did not finish, or an image could not be pulled (possibly in an `ExceptionGroup`).
    """
    with loopback_cluster(work_dir, ("eu",), relayed=(), prefix=KILL_ON_PARENT_EXIT) as cluster:
        try:
            return await _Run(cluster, seed).run()
        finally:
            await cluster.close()


class _Run:
    def __init__(self, cluster: ProcessCluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = Random(f"membership {seed}")
        self._recorder = HistoryRecorder()
        self._pushed_blobs = PushedBlobs()
        self._steps: list[str] = []
        self._lost_disks: dict[str, float] = {}  # When each member's disk was last wiped or removed.

    async def run(self) -> MembershipReport:
        await self._cluster.start()
        await self._grow_to_three()
        await self._pull_everywhere()  # This also copies the images that were pushed before the rule existed.
        await self._grow_to_five()
        await self._replace_leader_disk()
        for name in self._rng.sample(list(self._cluster.nodes), 2):
            await self._remove(name)

        await self._pull_everywhere()

        history = tuple(self._recorder.operations)
        findings = await asyncio.to_thread(check_history, self._without_lost_uploads(history))
        hashes = await self._cluster.wait_converged()
        if len(set(hashes.values())) > 1:
            findings.append(Finding("diverged", "node states", str(hashes)))
        return MembershipReport(history, tuple(findings), tuple(self._steps))

    # Changes

    async def _grow_to_three(self) -> None:
        us = self._cluster.add("us")
        ap = self._cluster.add("ap")

        async with self._load():
            await self._wait_for_writes()
            async with self._change("add us"):
                us.start()
                await self._wait_for_voters(["eu", "us"])
            await self._wait("the rule", partial(self._post, "eu", "/apply", _POLICY))
            async with self._change("add ap"):
                ap.start()
                await self._wait_for_voters(self._cluster.nodes)

    async def _grow_to_five(self) -> None:
        nodes = [self._cluster.add(name) for name in ("sa", "af")]
        async with self._load(), self._change("add sa and af", kills=2):
            for node in nodes:
                node.start()
            await self._wait_for_voters(self._cluster.nodes)

    async def _replace_leader_disk(self) -> None:
        async with self._load():
            await self._wait_for_writes()
            name = await self._cluster.leader()
            async with self._change(f"replace the disk of {name}", kills=2):
                self._cluster[name].wipe()
                self._lost_disks[name] = self._recorder.now
                self._cluster[name].start()
                await self._wait_for_voters(self._cluster.nodes)

    async def _remove(self, name: str) -> None:
        remaining = [other for other in self._cluster.nodes if other != name]

        async def is_removed() -> bool:
            await self._post(remaining[0], f"/cluster/members/{name}/removal", {})
            return await self._are_voters(remaining)

        async with self._load(), self._change(f"remove {name}"):
            await self._wait(f"the removal of {name}", is_removed)
            self._lost_disks[name] = self._recorder.now
        self._cluster.nodes.pop(name).kill()

    @contextlib.asynccontextmanager
    async def _change(self, description: str, kills: int = 1) -> AsyncIterator[None]:
        """Kill and restart random nodes while the block runs. Afterwards, wait until writes succeed again."""
        self._note(description)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._kill(kills, Random(self._rng.random())))
            yield
        await self._wait_for_writes()

    async def _kill(self, count: int, rng: Random) -> None:
        for _ in range(count):
            await asyncio.sleep(rng.uniform(0, _MAX_KILL_DELAY_SECONDS))
            name = rng.choice([name for name, node in self._cluster.nodes.items() if node.is_running])
            self._note(f"kill {name}")
            self._cluster[name].kill()
            await asyncio.sleep(rng.random())
            self._cluster[name].start()

    async def _wait_for_voters(self, names: Iterable[str]) -> None:
        await self._wait(f"the voters {', '.join(names)}", partial(self._are_voters, list(names)))

    async def _are_voters(self, names: list[str]) -> bool:
        """Return whether the named nodes are ready, and agree that they are the only members and all vote."""
        for name in names:
            try:
                response = await asyncio.to_thread(self._cluster[name].admin, "/readyz")
            except httpx.TransportError:
                return False
            membership = self._cluster.membership(name) if response.is_success else None
            if not membership:
                return False
            is_voter = {member.name: member.voter for member in membership.members}
            if is_voter != dict.fromkeys(names, True):
                return False
        return True

    async def _post(self, name: str, path: str, body: object) -> bool:
        with contextlib.suppress(httpx.TransportError):
            return (await asyncio.to_thread(self._cluster[name].api, path, body)).is_success
        return False

    # Clients

    @contextlib.asynccontextmanager
    async def _load(self) -> AsyncIterator[None]:
        """Run clients against the current nodes while the block runs."""
        stop = asyncio.Event()
        names = list(self._cluster.nodes)
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as group:
            for number in range(_CLIENTS):
                worker = HistoryWorker(
                    await stack.enter_async_context(self._client(f"c{len(self._steps)}-{number}")),
                    names,
                    names[number % len(names)],
                    workload=_WORKLOAD,
                    pushed_blobs=self._pushed_blobs,
                    rng=Random(self._rng.random()),
                    read_only=number >= _CLIENTS - _WORKLOAD.readers,
                )
                group.create_task(worker.run(stop))
            yield
            stop.set()

    async def _wait_for_writes(self) -> None:
        target = len(self._acknowledged_images()) + _WRITES_PER_STEP

        async def is_reached() -> bool:
            return len(self._acknowledged_images()) >= target

        await self._wait("further writes", is_reached)

    async def _pull_everywhere(self) -> None:
        self._note("pull every image everywhere")
        async with asyncio.TaskGroup() as group:
            for name in self._cluster.nodes:
                group.create_task(self._pull_all(name))

    async def _pull_all(self, name: str) -> None:
        async with self._client(f"pull{len(self._steps)}-{name}") as client:

            async def is_pulled(get: Callable[..., Awaitable[Operation]], repository: str, digest: str) -> bool:
                with contextlib.suppress(RequestNotSent):
                    return (await get(name, repository, digest)).is_ok
                return False

            pulls: list[tuple[Callable[..., Awaitable[Operation]], str, str]] = []
            pulls += [(client.get, image.repository, str(image.value)) for image in self._acknowledged_images()]
            pulls += [(client.pull, repository, digest) for repository, digest in sorted(self._acknowledged_blobs())]
            for get, repository, digest in pulls:
                subject = f"a pull of {repository}@{digest} from {name}"
                await self._wait(subject, partial(is_pulled, get, repository, digest))

            for repository in _WORKLOAD.repositories:
                for tag in _WORKLOAD.tags:
                    await client.get(name, repository, tag)

    def _client(self, name: str) -> HistoryClient:
        addresses = {region: node.address for region, node in self._cluster.nodes.items()}
        return HistoryClient(name, addresses, self._recorder)

    # The history

    def _acknowledged_images(self) -> list[Operation]:
        puts = (operation for operation in self._recorder.operations if operation.verb == "put")
        return [put for put in puts if put.kind == "tag" and put.is_ok]

    def _acknowledged_blobs(self) -> set[tuple[str, str]]:
        blobs = set[tuple[str, str]]()
        for image in self._acknowledged_images():
            blobs.update((image.repository, digest) for digest in image.blob_digests)
        return blobs

    def _without_lost_uploads(self, history: History) -> History:
        """Leave out the refusals that concern an upload to a disk that was lost before any image used the upload.

        The rule protects images. A blob that is not part of an acknowledged image may have only one copy.
        """
        lost = set()
        for operation in history:
            is_upload = operation.kind == "blob" and operation.verb == "put"
            if is_upload and operation.start < self._lost_disks.get(operation.region, 0):
                lost.add((operation.repository, operation.name))
        lost -= self._acknowledged_blobs()

        def refuses_lost_upload(operation: Operation) -> bool:
            digests = (operation.name, *operation.blob_digests)
            return operation.status in {400, 404} and any((operation.repository, digest) in lost for digest in digests)

        return tuple(operation for operation in history if not refuses_lost_upload(operation))

    async def _wait(self, subject: str, condition: Callable[[], Awaitable[bool]]) -> None:
        deadline = monotonic() + _TIMEOUT_SECONDS
        while not await condition():
            if monotonic() > deadline:
                raise NodeNotReady(f"timed out waiting for {subject}, after these steps: {self._steps}")
            await asyncio.sleep(_RETRY_SECONDS)

    def _note(self, step: str) -> None:
        self._steps.append(f"{self._recorder.now:.1f} s: {step}")
