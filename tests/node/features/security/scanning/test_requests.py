"""A requested scan goes ahead of the jobs that run in the background."""

import asyncio
from pathlib import Path

import pytest

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.scans import AssignJobs, Job, JobKind, JobPriority
from node.features.security.inspection.model import Evidence
from node.features.security.scanning import worker
from node.features.security.scanning.jobs import CYCLONEDX_TYPE, JobRun
from tests.support.content import numbered_digest
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.images import python_image, referrer
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.waiting import until

IMAGE = python_image(flask="1.0")
SBOM = referrer(IMAGE, Evidence(CYCLONEDX_TYPE, {}, b'{"bomFormat": "CycloneDX"}'))
BUSY = RepositoryName("team/busy")


async def queue(node: ScanningNode, priority: JobPriority, repository: RepositoryName, *digests: Digest) -> None:
    jobs = tuple((Job(JobKind.SCAN, repository, digest), "") for digest in digests)
    await node.api.services.proposer.propose(AssignJobs(jobs, priority))


async def fill_backlog(node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Occupy the worker with jobs of the same project that never end, and queue the image and its SBOM behind them."""
    hanging = list[Job]()
    run = JobRun.run

    async def hang_if_busy(job_run: JobRun, *, is_last_attempt: bool) -> None:
        if job_run._job.repository == BUSY:
            hanging.append(job_run._job)
            await asyncio.Event().wait()
        await run(job_run, is_last_attempt=is_last_attempt)

    monkeypatch.setattr(JobRun, "run", hang_if_busy)
    await node.api.change_settings(scan={"repositories": []})
    await node.advise(osv_record("PYSEC-1", "PyPI", "other"))
    await node.push("team/app", IMAGE, "v1")
    await node.push("team/app", SBOM)

    digests = (Digest.parse(IMAGE.digest), Digest.parse(SBOM.digest))
    await queue(node, JobPriority.BACKLOG, BUSY, *map(numbered_digest, range(100)), *digests)
    await until(lambda: len(hanging) == worker.CONCURRENCY[JobKind.SCAN])
    await queue(node, JobPriority.BACKLOG, RepositoryName("team/app"), *digests)


@pytest.mark.parametrize("requester", ["person", "pull"])
async def test_request_overtakes_the_backlog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, requester: str) -> None:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await fill_backlog(node, monkeypatch)
        before = await node.api.get("/scans/team/app", reference="v1")
        assert (before["status"], before["in_progress"], before["needs_request"]) == ("pending", True, True)

        if requester == "person":
            assert not (await node.api.post("/scans/team/app", reference="v1"))["needs_request"]
        else:
            await node.api.apply(document("AdmissionPolicy", "safe", {"repositories": ["**"], "vulnerabilities": {}}))
            await node.pull("team/app", "v1")  # The verdict needs the scan of the image, but not that of its SBOM.
            await queue(node, JobPriority.REQUEST, RepositoryName("team/app"), Digest.parse(SBOM.digest))
        assert (await node.report("team/app", "v1"))["status"] == "completed"


async def test_request_moves_a_repeated_scan_ahead(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with scanning_node(tmp_path, monkeypatch) as node:
        await fill_backlog(node, monkeypatch)
        await node.scan("team/app", "v1")
        await queue(node, JobPriority.BACKLOG, RepositoryName("team/app"), Digest.parse(SBOM.digest))
        assert (await node.api.get("/scans/team/app", reference="v1"))["needs_request"]
        assert not (await node.scan("team/app", "v1"))["needs_request"]


def test_reserved_slot_takes_one_request_and_leaves_the_slot_of_other_projects() -> None:
    scheduler = worker.JobScheduler(JobKind.SCAN)
    running = set[Job]()

    def start_all(project: str, priority: JobPriority) -> int:
        repository = RepositoryName(f"{project}/{priority.name.lower()}")
        waiting = {Job(JobKind.SCAN, repository, numbered_digest(number)): priority for number in range(200)}
        while job := scheduler.choose(waiting, running, ()):
            del waiting[job]
            running.add(job)
        return 200 - len(waiting)

    assert start_all("team", JobPriority.BACKLOG) == worker.CONCURRENCY[JobKind.SCAN]
    assert start_all("team", JobPriority.PUSH) == 0
    assert start_all("team", JobPriority.REQUEST) == 1
    assert start_all("other", JobPriority.PUSH) == 1
