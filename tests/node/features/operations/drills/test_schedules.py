"""The job of the schedules under a stepped clock. A fake takes the place of the runner's process."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

import pytest

from consensus.model.members import Member, Membership, Role
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import ReplicationPolicy, ResidencyRule
from consensus.state.commands.blobs import BlobDescriptor, RecordBlobs
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.cluster import MEMBERSHIP_KIND
from consensus.system import clock
from node.access import ANONYMOUS
from node.cluster.client import ClusterClient
from node.errors import Conflict
from node.features.operations.drills.metrics import METRICS
from node.features.operations.drills.process import DrillJob
from node.features.operations.drills.runs import commit, progress_change
from node.features.operations.drills.schedules import launch, status
from node.features.operations.drills.schedules.job import DrillScheduleJob
from node.features.operations.drills.schemas import DrillProgress
from node.features.operations.members.diagnosis import check_states
from node.features.operations.members.upgrade import ClusterVersion, MemberVersion
from node.management.services import Services
from node.supervisor.handles import runtime_directory
from replication.placement.planner import ClusterMember, Layout
from tests.support.access import SecuredNode
from tests.support.gateway.controllers import controller_context
from tests.support.management import Json, document, drill_progress, drill_summary
from tests.support.stepped_jobs import SteppedJob, stepped_job

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
DAY_MS = 24 * HOUR_MS
FIRST_MS = 1000 * int(datetime.fromisoformat("2040-01-02T03:00Z").timestamp())
MISSED_OBJECTIVE = {"name": "Push recovery time (RTO)", "measured": "31 s", "limit": "25 s", "passed": False}


@dataclass
class Cluster:
    """One node that acts as the leader and as the member that is called.

    Attributes:
        refusal: The answer of the runner, or "" to begin the run.
        is_call_lost: Whether the leader's calls do not arrive.
    """

    node: SecuredNode
    stepped: SteppedJob
    refusal: str = ""
    is_call_lost: bool = False
    calls: list[tuple[str, str]] = field(default_factory=list)
    jobs: list[DrillJob] = field(default_factory=list)
    members: dict[str, Role] = field(default_factory=dict)

    async def set_members(self, **roles: Role) -> None:
        self.members = {f"{region}-1": role for region, role in roles.items()}
        members = tuple(Member(name, name, name[:2]).with_role(role) for name, role in self.members.items())
        write = ResourceWrite(MEMBERSHIP_KIND, "cluster", Membership("c" * 32, 1, members).encode())
        await self.node.services.proposer.propose(WriteResources((write,)))

    async def apply(self, name: str = "daily", **spec: Any) -> None:
        spec = {"drill": "region-loss", "schedule": "0 3 * * *", **spec}
        await self.node.admin.apply(document("DrillSchedule", name, spec))
        await self.settle(self.stepped.now_ms)

    async def settle(self, time_ms: float) -> float:
        """Take the steps that are due at a time, each as a new leader, and return when the next one is."""
        for _ in range(20):
            self.stepped.job = DrillScheduleJob(self.stepped.job.context, self.stepped.job._group)
            calls = len(self.calls)
            due_ms = await self.stepped.step_at(time_ms)
            if due_ms > time_ms and (self.is_call_lost or calls == len(self.calls)):
                return due_ms
        raise AssertionError("the job does not come to rest")

    async def call(self, member: str, _: object, request: launch.StartScheduledDrill) -> None:
        self.calls.append((member, request.claim))
        if not self.is_call_lost:
            await launch.start_claimed_run(self.node.services, request.claim)

    async def launch(self, services: Services, job: DrillJob) -> None:
        if self.refusal:
            raise Conflict(self.refusal)
        self.jobs.append(job)
        await self.report()

    async def report(self, **fields: Any) -> None:
        job = self.jobs[-1]
        progress = drill_progress(regions=[job.region], **fields)
        response = await self.node.call(self.runner, "PUT", f"/drill-runs/{job.id}", progress=progress)
        assert response.is_success, response.text

    async def finish(self, **summary: Any) -> None:
        await self.report(report=drill_summary(**summary))
        await self.settle(self.stepped.now_ms)

    async def drill_on_day(self, day: int, **summary: Any) -> str:
        await self.settle(FIRST_MS + day * DAY_MS)
        await self.finish(**summary)
        return self.jobs[-1].region

    async def skip_on_day(self, day: int) -> None:
        await self.settle(FIRST_MS + day * DAY_MS)
        await self.settle(FIRST_MS + day * DAY_MS + HOUR_MS)

    @property
    def runner(self) -> dict[str, str]:
        return {"authorization": f"Bearer {self.jobs[-1].token}"}

    async def state(self) -> Json:
        return dict((await self.node.admin.get("/drill-schedules"))["items"][0])

    async def runs(self) -> list[tuple[str, str]]:
        runs = await self.node.admin.items("/drill-runs")
        return [(run["state"], run["progress"]["error"]) for run in reversed(runs)]

    async def metrics(self, schedule: str = "daily") -> list[float]:
        """Return whether the schedule has failed, whether it is overdue, and the time of its last success."""
        status._report(await self.node.services.read(status._read_states))
        samples = [sample for gauge in METRICS for sample in next(iter(gauge.collector.collect())).samples]
        status._report(status.DrillStates((), None))
        return [sample.value for sample in samples if sample.labels["schedule"] == schedule]


@pytest.fixture
async def cluster(secured: SecuredNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    runtime_directory(secured.services.config).mkdir(parents=True, exist_ok=True)
    async with stepped_job(secured.admin, DrillScheduleJob, "drill-schedule", monkeypatch) as stepped:
        stepped.now_ms = FIRST_MS - HOUR_MS
        cluster = Cluster(secured, stepped)
        await cluster.set_members(eu="voter", us="voter", ap="voter")

        client = AsyncMock(ClusterClient, others=["us-1", "ap-1", "sa-1"])
        client.call.side_effect = cluster.call
        client.probe.side_effect = lambda: cluster.members
        stepped.job.context = replace(controller_context(secured.admin), cluster=client)
        monkeypatch.setattr(launch, "launch", cluster.launch)
        yield cluster


async def test_regions_take_turns_as_they_come_and_go(cluster: Cluster) -> None:
    await cluster.apply()
    assert await cluster.settle(FIRST_MS - 1) == FIRST_MS
    assert [await cluster.drill_on_day(day) for day in range(4)] == ["ap", "eu", "us", "ap"]
    assert [member for member, _ in cluster.calls] == ["us-1", "ap-1", "ap-1", "us-1"]  # Never in the fault's region.

    await cluster.set_members(eu="voter", ap="voter", sa="learner", us="witness", af="edge")
    assert [await cluster.drill_on_day(day) for day in range(4, 7)] == ["sa", "eu", "ap"]


async def test_listed_regions_keep_their_order_and_their_turn_across_an_edit(cluster: Cluster) -> None:
    await cluster.apply(regions=["us", "sa", "eu"])
    assert await cluster.drill_on_day(0) == "us"
    await cluster.apply(regions=["us", "sa", "eu"], schedule="0 4 * * *")

    state = await cluster.state()
    assert (state["next_run_ms"], state["next_region"]) == (FIRST_MS + HOUR_MS, "eu")
    assert state["next_run"] == "Mon 2040-01-02 04:00 UTC"
    assert (state["last_result"], state["last_region"], state["error"]) == ("passed", "us", "")


async def test_new_leader_completes_a_claim_and_repeats_no_run(cluster: Cluster) -> None:
    await cluster.apply()
    cluster.is_call_lost = True
    await cluster.settle(FIRST_MS)
    cluster.is_call_lost = False
    await cluster.settle(FIRST_MS + 5000)
    (claim,) = {claim for _, claim in cluster.calls}

    await launch.start_claimed_run(cluster.node.services, claim)  # The call of the old leader arrives late.
    await cluster.settle(FIRST_MS + MINUTE_MS)
    assert (await cluster.state())["state"] == "running"
    await cluster.finish()
    assert await cluster.settle(FIRST_MS + 2 * MINUTE_MS) == FIRST_MS + DAY_MS
    assert len(cluster.jobs) == 1
    assert [run["started_by"] for run in await cluster.node.admin.items("/drill-runs")] == ["schedule:daily"]


@pytest.mark.parametrize("edit", [{"regions": ["us"]}, {"schedule": "0 4 * * *"}])
async def test_claimed_run_does_not_begin_after_an_edit_excludes_it(cluster: Cluster, edit: Json) -> None:
    await cluster.apply()
    cluster.is_call_lost = True
    await cluster.settle(FIRST_MS)
    await cluster.apply(**edit)
    cluster.is_call_lost = False
    await cluster.settle(FIRST_MS + 5000)
    assert not cluster.jobs

    await cluster.settle(FIRST_MS + 10 * MINUTE_MS)
    await cluster.settle(FIRST_MS + HOUR_MS)
    assert [job.region for job in cluster.jobs] == edit.get("regions", ["ap"])


async def test_claim_of_a_silent_member_ends_and_the_run_is_tried_again(cluster: Cluster) -> None:
    await cluster.apply()
    cluster.is_call_lost = True
    await cluster.settle(FIRST_MS)
    retry_ms = await cluster.settle(FIRST_MS + 2 * MINUTE_MS)
    assert "us-1 did not start the run" in (await cluster.state())["obstacle"]

    await launch.start_claimed_run(cluster.node.services, cluster.calls[0][1])
    assert not cluster.jobs
    cluster.is_call_lost = False
    await cluster.settle(retry_ms)
    assert await cluster.runs() == [("running", "")]


async def test_refused_run_is_retried_within_its_window_and_then_skipped(cluster: Cluster) -> None:
    await cluster.apply()
    cluster.refusal = "us is down"
    assert await cluster.settle(FIRST_MS) == FIRST_MS + 5 * MINUTE_MS
    assert {"state": "waiting", "obstacle": "us is down"}.items() <= (await cluster.state()).items()
    assert await cluster.settle(FIRST_MS + 59 * MINUTE_MS) == FIRST_MS + HOUR_MS

    cluster.refusal = ""
    assert await cluster.settle(FIRST_MS + HOUR_MS) == FIRST_MS + DAY_MS
    assert await cluster.runs() == [("skipped", "us is down")]
    state = await cluster.state()
    assert (state["last_reason"], state["next_region"], state["overdue"]) == ("us is down", "ap", False)
    assert [finding.severity for finding in check_states("DrillSchedule", [state])] == ["warning"]


async def test_second_skip_makes_a_schedule_overdue_until_another_region_has_a_run(cluster: Cluster) -> None:
    await cluster.apply()
    cluster.refusal = "no quorum without ap"
    await cluster.skip_on_day(0)
    await cluster.skip_on_day(1)

    assert await cluster.metrics() == [0, 1, 0]
    (finding,) = check_states("DrillSchedule", [await cluster.state()])
    assert (finding.severity, "overdue" in finding.problem) == ("error", True)
    events = (await cluster.node.admin.get("/events/recent", types="drill.skipped"))["items"]
    assert events[0]["detail"] == "skipped: region-loss in ap: the schedule is overdue: no quorum without ap"

    cluster.refusal = ""
    assert await cluster.drill_on_day(2) == "eu"
    assert await cluster.metrics() == [0, 0, (FIRST_MS + 2 * DAY_MS) / 1000]
    assert (await cluster.state())["next_region"] == "ap"


async def test_missed_runs_are_recorded_once_and_not_caught_up(cluster: Cluster) -> None:
    await cluster.apply()
    assert await cluster.settle(FIRST_MS + 2 * DAY_MS + HOUR_MS) == FIRST_MS + 3 * DAY_MS

    ((state, reason),) = await cluster.runs()
    assert (state, cluster.calls) == ("skipped", [])
    assert "the 3 runs from Mon 2040-01-02 03:00 UTC on were missed" in reason
    assert await cluster.metrics() == [0, 1, 0]


async def test_corrected_clock_makes_the_next_real_time_due(cluster: Cluster) -> None:
    await cluster.apply()
    await cluster.drill_on_day(30)
    assert await cluster.settle(FIRST_MS - HOUR_MS) == FIRST_MS
    assert (await cluster.state())["last_success_ms"] == 0


async def test_clock_that_is_set_back_a_little_repeats_no_run(cluster: Cluster) -> None:
    await cluster.apply()
    await cluster.drill_on_day(0)
    assert await cluster.settle(FIRST_MS - HOUR_MS) == FIRST_MS + 24 * HOUR_MS


async def test_schedules_that_are_due_together_run_one_after_the_other(cluster: Cluster) -> None:
    await cluster.apply("first")
    await cluster.apply("second")
    await cluster.settle(FIRST_MS)
    waiting = (await cluster.node.admin.get("/drill-schedules"))["items"][1]
    assert waiting["obstacle"] == "another drill is running: region-loss, started by schedule:first"

    await cluster.finish()
    assert [job.schedule for job in cluster.jobs] == ["first", "second"]


async def test_failure_is_reported_until_a_run_passes(cluster: Cluster) -> None:
    await cluster.apply(schedule="* * * * *", window="10s")
    start_ms = await cluster.settle(cluster.stepped.now_ms)
    for offset_ms in (0, MINUTE_MS, MINUTE_MS + 10_000):  # The run outlasts the next window.
        await cluster.settle(start_ms + offset_ms)
    await cluster.finish(passed=False, objectives=[MISSED_OBJECTIVE])

    assert await cluster.metrics() == [1, 0, 0]
    (finding,) = check_states("DrillSchedule", [await cluster.state()])
    assert finding.problem.endswith("its last drill, in ap, failed: Push recovery time (RTO): 31 s, limit 25 s")

    await cluster.settle(start_ms + 2 * MINUTE_MS)
    await cluster.finish()
    assert (await cluster.metrics())[0] == 0


async def test_last_drill_of_a_person_has_the_empty_schedule(cluster: Cluster) -> None:
    async def record(run_id: str, **fields: Any) -> None:
        await cluster.node.admin.client.put(f"/drill-runs/{run_id}", json={"progress": drill_progress(**fields)})

    await record("passed", report=drill_summary())
    await record("cancelled", report=drill_summary(passed=False, errors=["aborted"]), interrupted=True)
    assert await cluster.metrics("") == [0, clock.wall_ms() / 1000]
    await record("failed", error="its fault was refused")
    assert await cluster.metrics("") == [1, clock.wall_ms() / 1000]


@pytest.mark.parametrize(("drill", "may_drain"), [("region-loss", False), ("planned-failover", True)])
async def test_credential_has_only_the_rights_of_its_run_and_ends_with_it(
    cluster: Cluster, drill: str, *, may_drain: bool
) -> None:
    await cluster.apply(drill=drill)
    await cluster.settle(FIRST_MS)
    node = cluster.node
    runner = cluster.runner

    async def is_allowed(method: str, path: str) -> bool:
        response = await node.client.request(method, path, headers=runner, json={"name": "a"})
        return response.status_code not in (401, 403)

    assert await is_allowed("POST", "/v2/meridian-drill/canary/blobs/uploads/")
    assert await is_allowed("GET", "/api/v1/cluster/version")
    assert await is_allowed("DELETE", "/api/v1/regions/ap/drain") == may_drain
    assert not await is_allowed("DELETE", "/api/v1/regions/eu/drain")
    assert not await is_allowed("GET", "/v2/team/app/tags/list")
    assert not await is_allowed("POST", "/v2/meridian-drill/other/blobs/uploads/")
    for path in ("/apply", "/tokens", "/cluster/leader"):
        assert not await is_allowed("POST", f"/api/v1{path}")

    (await node.admin.client.delete("/resources/DrillSchedule/daily")).raise_for_status()
    await cluster.settle(FIRST_MS)
    await cluster.finish()  # The run outlives its schedule.
    assert (await node.call(runner, "GET", "/cluster/version")).status_code == 401


async def test_run_without_logins_is_attributed_to_its_schedule(cluster: Cluster) -> None:
    async def begin(services: Services, job: DrillJob) -> None:
        change = partial(progress_change, job.id, ANONYMOUS, DrillProgress(job.scenario, (job.region,)))
        run = await commit(services.read, services.proposer, change)
        assert (run.started_by, run.runner) == ("schedule:daily", ANONYMOUS)

    await cluster.apply()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launch, "launch", begin)
        await cluster.settle(FIRST_MS)
    assert await cluster.runs() == [("running", "")]


@pytest.mark.parametrize(
    ("copies", "stores", "denied", "is_refused"),
    [(2, "a", "eu", True), (1, "a", "eu", False), (2, "ab", "eu", False), (2, "b", "eu", False), (2, "a", "us", False)],
)
async def test_only_a_blob_that_lacks_its_second_copy_holds_a_run_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, copies: int, stores: str, denied: str, *, is_refused: bool
) -> None:
    members = (ClusterMember("ap-1", "ap", "a" * 32), ClusterMember("us-1", "us", "b" * 32))
    policy = ReplicationPolicy(residency=(ResidencyRule(repositories=("team/**",), denied_regions=(denied,)),))
    layout = Layout(members, policy=policy, default_copies=copies)
    monkeypatch.setattr(ClusterClient, "probe_layout", AsyncMock(return_value=layout))
    monkeypatch.setattr(launch, "COPY_SECONDS", 0)
    blob = BlobDescriptor(Digest.parse(f"sha256:{'0' * 64}"), 1, b"")
    for store in stores:
        await cluster.node.services.proposer.propose(RecordBlobs(RepositoryName("team/app"), store * 32, (blob,)))

    await cluster.apply()
    await cluster.settle(FIRST_MS)
    reason = f"ap has the only copy of a blob that should have two: {blob.digest} in team/app"
    assert ((await cluster.state())["obstacle"], len(cluster.jobs)) == ((reason, 0) if is_refused else ("", 1))


async def test_pushes_that_are_under_way_hold_no_run_back(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    members = (ClusterMember("ap-1", "ap", "a" * 32), ClusterMember("us-1", "us", "b" * 32))
    blobs = [BlobDescriptor(Digest.parse(f"sha256:{digit * 64}"), 1, b"") for digit in "01"]

    async def record(blob: BlobDescriptor, store: str) -> None:
        await cluster.node.services.proposer.propose(RecordBlobs(RepositoryName("team/app"), store * 32, (blob,)))

    async def probe_layout(*_: object) -> Layout:
        """Before the second look, the first blob gets its copy and the next push begins."""
        if probe.await_count == 2:
            await record(blobs[0], "b")
            await record(blobs[1], "a")
        return Layout(members, default_copies=2)

    probe = AsyncMock(side_effect=probe_layout)
    monkeypatch.setattr(ClusterClient, "probe_layout", probe)
    monkeypatch.setattr(launch, "COPY_SECONDS", 0)
    await record(blobs[0], "a")

    await cluster.apply()
    await cluster.settle(FIRST_MS)
    assert ((await cluster.state())["obstacle"], len(cluster.jobs), probe.await_count) == ("", 1, 2)


@pytest.mark.parametrize(
    ("release", "supported", "expected"),
    [("1.0", 19, ""), ("", None, ""), ("1.1", 19, "its members run 1.0 and 1.1"), ("1.0", 20, "from 19 to 20")],
)
def test_upgrade_is_recognized(release: str, supported: int | None, expected: str) -> None:
    members = (MemberVersion("eu-1", "eu", "1.0", 19), MemberVersion("us-1", "us", release, supported))
    reason = launch.describe_upgrade(ClusterVersion(19, False, members))
    assert expected in reason if expected else not reason


async def test_preview_warns_of_the_outage_and_only_administrators_apply(cluster: Cluster) -> None:
    spec = {"drill": "region-loss", "schedule": "0 3 * * 2", "time_zone": "Europe/Berlin", "regions": ["us", "sa"]}
    schedule = document("DrillSchedule", "weekly", spec)
    outage, absent = (await cluster.node.admin.apply(schedule, dry_run=True))["warnings"]
    assert outage.endswith("Real clients see the outage. The next run is at Tue 2040-01-03 03:00 CET")
    assert "leaves out sa" in absent

    await cluster.node.admin.apply(document("Role", "driller", {"actions": ["drill", "inspect", "grant"]}))
    driller = await cluster.node.robot("sre", "driller")
    for resource in (schedule, schedule | {"project": "team"}):
        assert (await cluster.node.call(driller, "POST", "/apply", resources=[resource])).status_code in (400, 403)
    assert (await cluster.node.admin.get("/drill-schedules"))["items"] == []
