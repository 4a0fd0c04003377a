"""Projects take turns in the queue of jobs."""

import asyncio
from pathlib import Path

import pytest

from consensus.model.names import RepositoryName
from consensus.state.commands.scans import AssignJobs, Job, JobKind, JobPriority
from consensus.state.read.scans import has_jobs
from node.features.security.admission import gate
from node.features.security.scanning import queries, worker
from node.features.security.scanning.jobs import JobRun
from tests.support.content import numbered_digest
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import index_of, python_image
from tests.support.security.node import scanning_node
from tests.support.waiting import until


def jobs_of(kind: JobKind, project: str, count: int) -> list[Job]:
    return [Job(kind, RepositoryName(f"{project}/app{number}"), numbered_digest(number)) for number in range(count)]


@pytest.mark.parametrize("kind", JobKind)
async def test_job_starts_while_hundreds_of_urgent_jobs_of_another_project_hang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: JobKind
) -> None:
    started = list[Job]()

    async def hang(run: JobRun, *, is_last_attempt: bool) -> None:
        started.append(run._job)
        await asyncio.Event().wait()

    monkeypatch.setattr(JobRun, "run", hang)
    async with scanning_node(tmp_path, monkeypatch) as node:
        propose = node.api.services.proposer.propose
        await propose(AssignJobs(tuple((job, "") for job in jobs_of(kind, "flood", 300)), JobPriority.REQUEST))
        await until(lambda: len(started) == worker.CONCURRENCY[kind])
        (quiet,) = jobs_of(kind, "quiet", 1)
        await propose(AssignJobs(((quiet, ""),), JobPriority.PUSH))
        await until(lambda: quiet in started)
        assert len(started) == worker.CONCURRENCY[kind] + 1

        query = f"EXPLAIN QUERY PLAN {queries._NEXT_PROJECT}"
        plan = node.api.services.state.read_blocking(lambda txn: txn.unobserved_rows(query, "", kind.value, 0, ""))
        assert [step for *_, step in plan if "jobs_by_project" not in step] == []


def test_projects_alternate_and_the_backlog_keeps_moving() -> None:
    kind = JobKind.SIGNATURE
    priorities = {"flood": JobPriority.REQUEST, "quiet": JobPriority.PUSH, "old": JobPriority.BACKLOG}
    waiting = {job: priority for project, priority in priorities.items() for job in jobs_of(kind, project, 9)}
    scheduler = worker.JobScheduler(kind)
    order = []
    for _ in range(8):
        job = scheduler.choose(waiting, set(), ())
        assert job is not None
        del waiting[job]
        order.append(job.repository.value.partition("/")[0])
    assert order == ["flood", "quiet", "flood", "old", "quiet", "flood", "quiet", "old"]


async def test_no_more_results_are_stored_far_above_the_limit_on_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await node.push("team/app", python_image(flask="1.0"), "v1")
        await node.api.apply(document("Quota", "team", {"max_metadata_bytes": 100}))
        await node.api.post("/scans/team/app", reference="v1")
        await until(lambda: not node.api.services.state.read_blocking(has_jobs))
        assert node.api.services.state.read_blocking(lambda txn: txn.unobserved_rows("SELECT 1 FROM job_results")) == []


async def test_one_pull_requests_a_bounded_number_of_jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(*_: object, **options: bool) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(JobRun, "run", hang)
    async with scanning_node(tmp_path, monkeypatch) as node:
        monkeypatch.setattr(gate, "MAX_REQUESTED_JOBS", 2)
        monkeypatch.setattr(gate, "WAIT_SECONDS", 0)
        platforms = [python_image(flask=f"1.{number}") for number in range(5)]
        await node.push("team/app", index_of(*platforms), "v1")
        await node.api.apply(document("AdmissionPolicy", "scans", {"repositories": ["**"], "vulnerabilities": {}}))
        await node.advise(osv_record("PYSEC-0", "PyPI", "other"))
        assert (await node.pull("team/app", "v1")).status_code != 200
        query = "SELECT count(*) FROM jobs WHERE priority = ?"
        assert node.api.services.state.read_blocking(
            lambda txn: txn.unobserved_rows(query, JobPriority.REQUEST.value)
        ) == [(2,)]
