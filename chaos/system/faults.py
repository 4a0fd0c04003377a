"""The schedule of faults, and their injection. Each must have a visible effect, and the cluster must recover."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import signal
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random

from chaos.checkers.finding import Finding
from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.lab.faults import LabFault, LabFaults
from chaos.system import scenario
from chaos.system.client import SystemClient
from chaos.system.cluster import SystemCluster
from chaos.system.drill import scheduled_drill
from chaos.system.history import Call, FaultPeriod
from chaos.system.recorder import eventually
from chaos.system.scenario import BASE, FIXED_TAG, MEMBERS, region_of
from chaos.system.workload import Workload

_RESTARTABLE = tuple(member for member in MEMBERS if member not in scenario.LONG_LIVED_MEMBERS)
_ON_DISK = tuple(member for member in MEMBERS if member not in scenario.BUCKET_MEMBERS)
# The members that each kind of fault can affect.
TARGETS = {
    "kill": _RESTARTABLE,
    "partition": MEMBERS,
    "hang": _RESTARTABLE,
    "disk-full": _RESTARTABLE,
    "store-outage": _ON_DISK,
    "bucket-outage": scenario.BUCKET_MEMBERS,
    "clock-jump": ("eu-2", "us-2"),
    "replace": _RESTARTABLE,
    "drill": MEMBERS,
}

_PROCESSES = ("metadata", "gateway", "replicator", "maintenance")
_CLOCK_OFFSETS_SECONDS = (-86400, -600, 600, 10 * 86400)
_STALE_MARGIN_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class ScheduledFault:
    """A fault that lasts for `hold_seconds` after its effect is seen, and that follows a pause of `pause_seconds`.

    With `on_leader`, the member first becomes the leader. `also_killed` is another member that is down meanwhile.
    `process` is for a hang, and `offset_seconds` for a clock jump. A partition or a drill isolates the member's region.
    """

    kind: str
    member: str
    on_leader: bool
    pause_seconds: float
    hold_seconds: float
    also_killed: str
    process: str
    offset_seconds: int

    def __str__(self) -> str:
        details = {"hang": f" of the {self.process}", "clock-jump": f" by {self.offset_seconds} s"}
        role = "the leader " if self.on_leader else ""
        second = f", and kill on {self.also_killed}" if self.also_killed else ""
        return f"{self.kind}{details.get(self.kind, '')} on {role}{self.member}{second}"


def draw_schedule(seed: int, kinds: Sequence[str]) -> Iterator[ScheduledFault]:
    """Yield rounds that each have every kind of fault. After the first round, faults last longer and can overlap."""
    rng = Random(f"faults {seed}")
    for round_number in itertools.count():
        for kind in rng.sample(kinds, len(kinds)):
            member = rng.choice(TARGETS[kind])
            other = rng.choice([name for name in _RESTARTABLE if name != member])
            yield ScheduledFault(
                kind=kind,
                member=member,
                on_leader=rng.random() < 0.5,
                pause_seconds=rng.uniform(2, 10 if round_number else 4),
                hold_seconds=rng.choice((2, 5, 15, 30)) if round_number else 2,
                also_killed=other if round_number and rng.random() < 0.4 else "",
                process=rng.choice(_PROCESSES),
                offset_seconds=rng.choice(_CLOCK_OFFSETS_SECONDS),
            )


class Nemesis:
    """Injects faults. Its methods raise Stalled if the cluster does not react or recover, and LabError."""

    def __init__(self, cluster: SystemCluster, client: SystemClient, workload: Workload) -> None:
        self._cluster = cluster
        self._lab = cluster.lab
        self._lab_faults = LabFaults(cluster.lab)
        self._client = client
        self._recorder = client.recorder
        self._workload = workload

    async def prepare_clocks(self) -> None:
        """Start the members whose clocks can jump."""
        for member in TARGETS["clock-jump"]:
            await self._lab_faults.prepare(LabFault(type="clock-jump", region=member))

    async def run(self, fault: ScheduledFault) -> None:
        """Inject a fault, end it, and wait until every member is healthy and every project can write."""
        await asyncio.sleep(fault.pause_seconds)
        # The controllers mostly run in one long-lived process, so that their leaks accumulate too.
        leader = fault.member if fault.on_leader else scenario.USUAL_LEADER
        await self._client.manage("/cluster/leader", {"member": leader})

        self._recorder.note(f"fault: {fault}")
        periods = [FaultPeriod(fault.kind, fault.member, self._recorder.now)]
        if fault.also_killed:
            periods.append(FaultPeriod("kill", fault.also_killed, self._recorder.now))
        self._recorder.history.faults += periods

        second = self._kill(fault.also_killed) if fault.also_killed else contextlib.nullcontext()
        async with self._injection(fault), second:
            self._recorder.effects[f"fault {fault.kind}"] += 1
            await asyncio.sleep(fault.hold_seconds)

        ended = self._recorder.now
        await self._wait_for_recovery()
        for period in periods:
            period.end = self._recorder.now
        self._recorder.note(f"recovered {self._recorder.now - ended:.1f} s after the end of the fault")

    def _injection(self, fault: ScheduledFault) -> contextlib.AbstractAsyncContextManager[None]:
        member = fault.member
        clock_jump = LabFault(type="clock-jump", region=member, offset_seconds=fault.offset_seconds)
        injections = {
            "kill": partial(self._kill, member),
            "partition": partial(self._partition, member),
            "hang": partial(self._hang, member, fault.process),
            "disk-full": partial(self._fail_partly, LabFault(type="disk-full", region=member), "disk"),
            "store-outage": partial(self._fail_partly, LabFault(type="store-outage", region=member), "store"),
            "bucket-outage": partial(self._freeze_bucket, member),
            "clock-jump": partial(self._fail_partly, clock_jump, "clock"),
            "replace": partial(self._replace, member),
            "drill": partial(scheduled_drill, self._client, region_of(member)),
        }
        return injections[fault.kind]()

    @contextlib.asynccontextmanager
    async def _kill(self, member: str) -> AsyncIterator[None]:
        self._lab[member].kill()
        if self._lab.etcd:
            self._lab.etcd.kill(MEMBERS.index(member))
        await self._wait_for_health(member, 0)
        yield
        if self._lab.etcd:
            self._lab.etcd.start(MEMBERS.index(member))
        self._lab[member].start()

    @contextlib.asynccontextmanager
    async def _partition(self, member: str) -> AsyncIterator[None]:
        inside = [name for name in MEMBERS if region_of(name) == region_of(member)]
        outside = [name for name in MEMBERS if name not in inside]
        await eventually(f"a pull from {member}", partial(self._serves_base, member))
        for one, other in itertools.product(inside, outside):
            self._lab.set(one, other, both=True, cut=True)
        too_stale_from = self._recorder.now + scenario.MAX_STALE_SECONDS + _STALE_MARGIN_SECONDS

        await eventually(f"a stale pull from {member}", partial(self._serves_base, member, only_stale=True))
        await self._wait_for_health(member, 503)
        yield
        if self._recorder.now > too_stale_from:
            image = self._workload.fixed_images[BASE]
            call = Call("pull-blob", BASE, digest=image.digest, member=member)
            await self._client.pull_blob(call, digest_of(image.layer))
            self._recorder.effects["pull beyond the staleness bound"] += 1
            if call.is_ok:
                self._recorder.report(Finding("too-stale", f"call {call.number}", str(call)))
        self._lab.set(cut=False)

    @contextlib.asynccontextmanager
    async def _hang(self, member: str, process: str) -> AsyncIterator[None]:
        node = self._lab[member]
        hung = set(node.pids_of(process))

        async def is_replaced() -> bool:
            return bool(set(node.pids_of(process)) - hung)

        await self._lab_faults.inject(LabFault(type="hang", region=member, process=process))
        await eventually(f"the replacement of the hung {process} of {member}", is_replaced)
        self._lab_faults.clear(member)
        yield

    @contextlib.asynccontextmanager
    async def _fail_partly(self, fault: LabFault, check: str) -> AsyncIterator[None]:
        await eventually(f"a pull from {fault.region}", partial(self._serves_base, fault.region))
        try:
            await self._lab_faults.inject(fault)
            await self._wait_for_failed_check(fault.region, check)
            yield
        finally:
            self._lab_faults.clear(fault.region)

    @contextlib.asynccontextmanager
    async def _freeze_bucket(self, member: str) -> AsyncIterator[None]:
        self._cluster.s3_server.send_signal(signal.SIGSTOP)
        await self._wait_for_failed_check(member, "store")
        yield
        self._cluster.s3_server.send_signal(signal.SIGCONT)

    @contextlib.asynccontextmanager
    async def _replace(self, member: str) -> AsyncIterator[None]:
        """Destroy a member's disk as soon as the cluster reports that it has no only copy, and start it empty."""
        old_id = self._voter_id(member)

        async def has_no_only_copy() -> bool:
            report = await self._client.manage("/cluster/blobs")
            counts = {entry["member"]: entry["single_copy_blobs"] for entry in report["members"]}
            return member in scenario.BUCKET_MEMBERS or counts[member] == 0

        async def has_joined() -> bool:
            return self._voter_id(member) not in (None, old_id)

        async with self._workload.without_single_copies_on(member):
            await eventually(f"second copies of the blobs of {member}", has_no_only_copy)
            self._lab[member].wipe()
            self._lab[member].start()
            yield
            await eventually(f"the new {member} to become a voter", has_joined)

    def _voter_id(self, name: str) -> str | None:
        membership = self._lab.membership(scenario.USUAL_LEADER)
        assert membership
        return next((member.id for member in membership.members if member.name == name and member.voter), None)

    async def _serves_base(self, member: str, *, only_stale: bool = False) -> bool:
        calls = await self._client.pull(BASE, FIXED_TAG, member=member)
        return all(call.is_ok for call in calls) and (calls[0].stale is not None or not only_stale)

    async def _wait_for_failed_check(self, member: str, check: str) -> None:
        """Wait until a member names the failed part, leaves DNS, and nevertheless serves a pull."""

        async def has_failed() -> bool:
            origin = f"http://{self._lab[member].admin_address}"
            reply = await self._client.send(origin, oci.Request("GET", "/readyz", 200))
            return reply.status != 0 and json.loads(reply.body).get(check, "ok") != "ok"

        await eventually(f"the {check} check of {member} to fail", has_failed)
        if check != "clock":  # TLS and S3 can refuse a member whose clock is wrong.
            await eventually(f"a pull from {member} despite its {check}", partial(self._serves_base, member))
        await self._wait_for_health(member, 503)

    async def _wait_for_health(self, member: str, status: int) -> None:
        async def has_status() -> bool:
            reply = await self._client.send(self._client.origins[member], oci.Request("GET", "/healthz", 200))
            return reply.status == status

        await eventually(f"status {status} from /healthz of {member}", has_status)

    async def _wait_for_recovery(self) -> None:
        for member in MEMBERS:
            await self._wait_for_health(member, 200)
            await eventually(f"a pull from {member}", partial(self._serves_base, member))
        async with asyncio.TaskGroup() as group:
            for repository in (scenario.APP, scenario.VAULT, scenario.RENAMED[0]):
                push = partial(self._workload.push, repository, "latest")
                group.create_task(eventually(f"a push to {repository}", push))
