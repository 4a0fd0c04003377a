"""One run: start the cluster, run the clients under faults, check the healed cluster, and restore its last backup."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import Random

import aiohttp
import msgspec

from chaos.checkers.finding import Finding
from chaos.harness import access, oci
from chaos.harness.etcd import Engine
from chaos.harness.node import NodeNotReady
from chaos.lab.errors import LabError
from chaos.system import final, growth, scenario
from chaos.system.client import SystemClient
from chaos.system.cluster import SystemCluster, system_cluster
from chaos.system.coverage import count_effects, missing_effects
from chaos.system.external import ExternalSystems
from chaos.system.faults import TARGETS, Nemesis, draw_schedule
from chaos.system.monitor import Monitor
from chaos.system.recorder import Recorder, Stalled, eventually
from chaos.system.scenario import ADMIN, GUEST, PROJECTS, resource
from chaos.system.validation import validate
from chaos.system.workload import Workload

_DURABLE_FROM_SECONDS = 240  # With a durability rule, garbage collection needs minutes to have an effect.
_EVENT_POLL_SECONDS = 2.0
_REUSED_BYTES = re.compile(rb"^meridian_reused_bytes_total (\S+)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class SystemPlan:
    """The parameters of a run. It lasts longer than `seconds` if a fault or a feature has not had an effect by then."""

    seed: int
    seconds: float
    engine: Engine = "raft"
    fault_kinds: tuple[str, ...] = tuple(TARGETS)
    mutation: str = ""


@dataclass(frozen=True, slots=True)
class SystemReport:
    """The result of a run."""

    plan: SystemPlan
    passed: bool
    seconds: float
    calls: int
    effects: dict[str, int]
    usage: list[growth.Growth]
    is_growth_checked: bool
    findings: list[Finding]


async def run_system_test(plan: SystemPlan, directory: Path, echo: Callable[[str], None]) -> SystemReport:
    """Run a plan in an empty, absolute directory, and call `echo` with each progress line.

    The directory keeps the logs, `history.json`, `samples.json` and `report.json`, and after a finding also the data.

    Raises:
        LabError, Stalled: the lab could not be created.
    """
    recorder = Recorder(echo)
    async with system_cluster(directory, plan.engine, plan.seed, plan.mutation) as cluster:
        connector = aiohttp.TCPConnector(ssl=cluster.client_tls())
        async with aiohttp.ClientSession(connector=connector) as session:
            run = _Run(plan, cluster, session, recorder)
            try:
                await run.execute()
            except* (Stalled, NodeNotReady, LabError) as errors:
                recorder.report(Finding("stalled", "the run", repr(errors.exceptions)))
            finally:
                (directory / "history.json").write_bytes(msgspec.json.encode(recorder.history))

    report = run.report()
    (directory / "report.json").write_bytes(msgspec.json.encode(report))
    if report.passed:
        _remove_data(directory)
    return report


def _remove_data(directory: Path) -> None:
    for volume in directory.glob("*/volume.img"):
        volume.unlink()
    for data in (directory / "s3", directory / "backups", directory / "restored/data", *directory.glob("*.etcd/data")):
        shutil.rmtree(data)


class _Run:
    def __init__(
        self, plan: SystemPlan, cluster: SystemCluster, session: aiohttp.ClientSession, recorder: Recorder
    ) -> None:
        self._plan = plan
        self._cluster = cluster
        self._recorder = recorder
        self._is_durable = plan.seconds >= _DURABLE_FROM_SECONDS
        self._usage: list[growth.Growth] = []
        self._is_growth_checked = False

        rng = Random(f"traffic {plan.seed}")
        origins = {member: f"https://{node.address}" for member, node in cluster.lab.nodes.items()}
        self._client = SystemClient(session, origins, recorder, rng)
        self._external = ExternalSystems(recorder, rng)
        self._workload = Workload(self._client, self._external, rng, durable=self._is_durable)
        self._nemesis = Nemesis(cluster, self._client, self._workload)

    async def execute(self) -> None:
        async with self._external.serving(self._cluster.host) as url, asyncio.TaskGroup() as group:
            await self._start(url)
            monitor = Monitor(self._cluster, self._recorder)
            watchers = (monitor.run(), self._follow_events(), self._count_reused_bytes())
            observers = [group.create_task(watcher) for watcher in watchers]
            stop = asyncio.Event()
            clients = group.create_task(self._workload.run(stop))

            await self._inject_faults()
            await self._wait_for_effects()
            if self._plan.mutation and self._recorder.findings:
                for task in (clients, *observers):
                    task.cancel()
                return

            self._check_growth(monitor)
            backup_index = await final.take_last_backup(self._cluster, self._client)
            stop.set()
            await clients

            self._recorder.note("checking the healed cluster")
            await final.check_convergence(self._client, self._external)
            await eventually("the events", self._client.read_events)
            for observer in observers:
                observer.cancel()
            await monitor.check_disks()
            monitor.check_logs()
            self._cluster.lab.kill(scenario.MEMBERS)

        self._recorder.note(f"restoring the backup of log entry {backup_index}")
        await final.check_restore(self._cluster, self._client, backup_index)

    def report(self) -> SystemReport:
        recorder = self._recorder
        recorder.report(*validate(recorder.history))
        return SystemReport(
            plan=self._plan,
            passed=not recorder.findings,
            seconds=round(recorder.now, 1),
            calls=len(recorder.history.calls),
            effects=dict(sorted(count_effects(recorder.history, recorder.effects).items())),
            usage=self._usage,
            is_growth_checked=self._is_growth_checked,
            findings=list(recorder.findings.values()),
        )

    async def _start(self, external_url: str) -> None:
        self._recorder.note(f"starting five members on {self._plan.engine}")
        if "clock-jump" in self._plan.fault_kinds:
            await self._nemesis.prepare_clocks()
        await self._cluster.lab.start()
        await self._cluster.lab.wait_ready()
        await self._create_accounts()

        rules = scenario.lifecycle_rules(self._workload.signer.public_key, durable=self._is_durable)
        await self._client.manage("/apply", {"resources": [*rules, *scenario.integrations(external_url)]})
        await self._workload.prepare()
        backups = self._cluster.backups
        schedules = [scenario.backup_schedule(backups), scenario.denied_backup_schedule(backups)]
        await self._client.manage("/apply", {"resources": schedules})
        self._recorder.note("the clients are running")

    async def _create_accounts(self) -> None:
        documents = [
            resource("Robot", ADMIN),
            resource("Robot", GUEST),
            access.binding(ADMIN, f"robot:{ADMIN}", "admin"),
        ]
        for project in PROJECTS:
            binding = access.binding("robot", f"robot:{project}/{project}", "maintainer", f"{project}/**")
            documents.append(resource("Project", project))
            documents += [document | {"project": project} for document in (resource("Robot", project), binding)]
        await eventually("the accounts", partial(self._post_to_socket, "/apply", {"resources": documents}))

        for account in (ADMIN, GUEST, *PROJECTS):
            body = {"project": account} if account in PROJECTS else {}
            key = await eventually("a key", partial(self._post_to_socket, f"/robots/{account}/keys", body))
            basic = "Basic " + base64.b64encode(f"{key['username']}:{key['secret']}".encode()).decode()
            token = await eventually("a token", partial(self._get_token, basic))
            self._client.credentials[account] = [basic, f"Bearer {token}"]

    async def _post_to_socket(self, path: str, body: scenario.Json) -> scenario.Json | None:
        response = await asyncio.to_thread(self._cluster.lab[scenario.USUAL_LEADER].api, path, body)
        if response.status_code == 400:
            raise Stalled(f"{path} was refused: {response.text}")
        return response.json() if response.is_success else None

    async def _get_token(self, basic: str) -> str | None:
        request = oci.Request("GET", "/token?scope=registry:api:*", 200, {"authorization": basic})
        reply = await self._client.send(self._client.origins[self._client.choose_member()], request)
        return json.loads(reply.body)["token"] if reply.status == 200 else None

    async def _follow_events(self) -> None:
        while True:
            await self._client.read_events()
            await asyncio.sleep(_EVENT_POLL_SECONDS)

    async def _count_reused_bytes(self) -> None:
        """Count the bytes that the members took from similar layers. A member's counter is reset by a restart."""
        highest = dict.fromkeys(scenario.MEMBERS, 0)
        while True:
            for member in scenario.MEMBERS:
                origin = f"http://{self._cluster.lab[member].admin_address}"
                reply = await self._client.send(origin, oci.Request("GET", "/metrics", 200))
                if counter := _REUSED_BYTES.search(reply.body):
                    highest[member] = max(highest[member], int(float(counter[1])))
                self._recorder.effects["reused bytes"] = sum(highest.values())
                await asyncio.sleep(_EVENT_POLL_SECONDS)

    async def _inject_faults(self) -> None:
        started = self._recorder.now
        for number, fault in enumerate(draw_schedule(self._plan.seed, self._plan.fault_kinds), 1):
            await self._nemesis.run(fault)
            self._recorder.report(*validate(self._recorder.history))
            if number >= len(self._plan.fault_kinds) and self._recorder.now - started >= self._plan.seconds:
                return

    async def _wait_for_effects(self) -> None:
        recorder = self._recorder

        def missing() -> list[str]:
            return missing_effects(count_effects(recorder.history, recorder.effects), self._plan.fault_kinds)

        async def is_decided() -> bool:
            recorder.report(*validate(recorder.history))
            return bool(recorder.findings) or not missing()

        if missing():
            recorder.note(f"waiting for: {', '.join(missing())}")
        try:
            await eventually("every effect", is_decided)
        except Stalled:
            recorder.report(*(Finding("vacuous", name, "this was never observed") for name in missing()))

    def _check_growth(self, monitor: Monitor) -> None:
        self._is_growth_checked = self._plan.seconds >= growth.MIN_SECONDS
        for (kind, owner), samples in sorted(monitor.samples.items()):
            usage = growth.measure_growth(kind, owner, samples)
            self._usage.append(usage)
            if self._is_growth_checked and not usage.is_level:
                self._recorder.report(Finding("growth", f"{kind} of {owner}", str(usage)))
