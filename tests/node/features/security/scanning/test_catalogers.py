"""All members scan with the cataloger that the leader has recorded."""

import asyncio
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from consensus.model.names import Digest, RepositoryName
from consensus.state.commands.scans import Job, JobKind
from consensus.state.read.scans import has_jobs
from node.features.operations.members.diagnosis import check_catalogers
from node.features.security.advisories import matching
from node.features.security.inspection import model
from node.features.security.inspection.model import CATALOG_REVISION, Cataloger
from node.features.security.inspection.sandbox import InspectionFailed, IsolatedCall
from node.features.security.scanning import assignment, catalogers, planner, worker
from node.features.security.scanning.catalogers import CatalogerChoice, choose, installed_cataloger
from tests.support.management import document
from tests.support.security.advisories import osv_record
from tests.support.security.feeds import import_records
from tests.support.security.images import python_image
from tests.support.security.node import ScanningNode, scanning_node
from tests.support.waiting import until

pytestmark = pytest.mark.e2e

BUILT_IN = Cataloger(CATALOG_REVISION)
SYFT = Cataloger(CATALOG_REVISION, "1.44.0")
NEWER_SYFT = Cataloger(CATALOG_REVISION, "1.45.0")
NEXT_RELEASE = Cataloger(CATALOG_REVISION + 1, "1.45.0")
IMAGE = python_image(flask="1.0")


@pytest.mark.parametrize(
    ("previous", "reports", "chosen"),
    [
        pytest.param(None, [SYFT], SYFT, id="standalone"),
        pytest.param(None, [SYFT, SYFT, BUILT_IN], BUILT_IN, id="one lacks syft from the start"),
        pytest.param(None, [SYFT, SYFT, NEWER_SYFT], BUILT_IN, id="versions differ from the start"),
        pytest.param(None, [SYFT, SYFT, None], SYFT, id="one is down at the start"),
        pytest.param(SYFT, [SYFT, SYFT, BUILT_IN], SYFT, id="one loses syft"),
        pytest.param(SYFT, [NEXT_RELEASE, NEXT_RELEASE, SYFT], SYFT, id="rolling upgrade"),
        pytest.param(SYFT, [NEXT_RELEASE] * 3, NEXT_RELEASE, id="finished upgrade"),
        pytest.param(SYFT, [NEXT_RELEASE, NEXT_RELEASE, None], NEXT_RELEASE, id="its last member is down"),
        pytest.param(SYFT, [BUILT_IN, None, None], SYFT, id="most members are starting"),
        pytest.param(SYFT, [NEWER_SYFT, BUILT_IN, BUILT_IN], NEWER_SYFT, id="no member has it"),
        pytest.param(SYFT, [BUILT_IN] * 3, SYFT, id="all lose syft"),
        pytest.param(SYFT, [*[replace(NEXT_RELEASE, syft="")] * 2, None], SYFT, id="the last one with syft is down"),
        pytest.param(BUILT_IN, [SYFT, SYFT, None], BUILT_IN, id="the member without syft restarts"),
        pytest.param(BUILT_IN, [SYFT] * 3, SYFT, id="all get syft"),
    ],
)
def test_choice(previous: Cataloger | None, reports: list[Cataloger | None], chosen: Cataloger) -> None:
    by_member = {f"member-{number}": cataloger for number, cataloger in enumerate(reports)}
    choice = choose(CatalogerChoice(previous, {}) if previous else None, by_member)
    assert choice.cataloger == chosen
    assert choose(choice, by_member) == choice


def test_choice_remembers_silent_members_and_forgets_removed_ones() -> None:
    previous = CatalogerChoice(SYFT, {"eu-1": SYFT, "us-1": BUILT_IN, "removed": SYFT})
    assert choose(previous, {"eu-1": SYFT, "us-1": None, "new": None}).members == {"eu-1": SYFT, "us-1": BUILT_IN}


def test_doctor_names_the_members_that_differ() -> None:
    assert not list(check_catalogers(CatalogerChoice(SYFT, {"eu-1": SYFT, "us-1": SYFT})))
    (finding,) = check_catalogers(CatalogerChoice(SYFT, {"ap-1": SYFT, "eu-1": SYFT, "us-1": BUILT_IN}))
    assert finding.problem.endswith(
        f"(ap-1, eu-1: {SYFT}; us-1: {BUILT_IN}), so scans use {SYFT} and do not run on us-1"
    )


def test_syft_beside_python_comes_before_the_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def install(directory: str, script: str) -> None:
        program = tmp_path / directory / "syft"
        program.parent.mkdir()
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)

    monkeypatch.setattr(sys, "executable", str(tmp_path / "venv/python"))
    monkeypatch.setenv("PATH", f"{tmp_path / 'first'}:{tmp_path / 'second'}")
    assert installed_cataloger() == BUILT_IN
    install("second", "exit 1")
    assert installed_cataloger() == BUILT_IN
    install("first", "echo syft 1.45.0")
    assert installed_cataloger() == NEWER_SYFT
    install("venv", "echo syft 1.44.0")
    assert installed_cataloger() == SYFT


class Scanner:
    """A node whose installed cataloger a test can change. It records the layers read, and can hold them back."""

    def __init__(self, node: ScanningNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self.node = node
        self.installed = BUILT_IN
        self.used_syft: list[bool] = []
        self.error = ""
        self.packages: tuple[str, ...] = ()  # If set, these replace the packages of the image.
        self.may_read = asyncio.Event()
        self.may_read.set()
        run = IsolatedCall.run

        async def run_without_syft(call: IsolatedCall[Any, Any], request: Any, *arguments: Any) -> Any:
            if call is model.CATALOG_LAYER:
                self.used_syft.append(request.use_syft)
                await self.may_read.wait()
                if self.error:
                    raise InspectionFailed(self.error)
                request = model.LayerRequest(request.size_bytes, request.max_unpacked_bytes, False, request.cataloger)
            result = await run(call, request, *arguments)
            return replace(result, packages=self.packages) if call is model.CATALOG_IMAGE and self.packages else result

        monkeypatch.setattr(IsolatedCall, "run", run_without_syft)
        monkeypatch.setattr(catalogers, "installed_cataloger", lambda: self.installed)
        monkeypatch.setattr(planner, "CHECK_SECONDS", 0.01)

    async def install(self, cataloger: Cataloger) -> None:
        """Change the cataloger, and the policy too, so that the leader asks again at once."""
        self.installed = cataloger
        await self.node.api.change_settings(scan={"timeout": f"{100 + len(self.used_syft)}s"})

    async def enforce(self, **rule: Any) -> str:
        """Apply a rule on vulnerabilities, and return the reason for which it refuses the image, or ""."""
        policy = {"repositories": ["team/**"], "vulnerabilities": rule}
        await self.node.api.apply(document("AdmissionPolicy", "scans", policy))
        return await self.node.refusal("team/app", "v1")

    async def report(self) -> Any:
        return await self.node.api.get("/scans/team/app", reference="v1")

    async def until_scanned_with(self, cataloger: Cataloger) -> None:
        async def is_scanned() -> bool:
            report = await self.report()
            return bool(report["catalogers"] == [str(cataloger)] and not report["in_progress"])

        await until(is_scanned)


@pytest.fixture
async def scanner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scanner]:
    """A node that has scanned one image with the built-in reader."""
    async with scanning_node(tmp_path, monkeypatch) as node:
        scanner = Scanner(node, monkeypatch)
        await node.advise(osv_record("PYSEC-1", "PyPI", "flask", severity="low"))
        await node.push("team/app", IMAGE, "v1")
        await scanner.until_scanned_with(BUILT_IN)
        yield scanner


async def test_new_cataloger_reads_the_layers_again_while_the_old_result_counts(scanner: Scanner) -> None:
    scanner.may_read.clear()
    await scanner.install(SYFT)
    await until(lambda: scanner.used_syft == [False, True])
    report = await scanner.report()
    assert (report["status"], len(report["findings"]), report["catalogers"]) == ("completed", 1, [str(BUILT_IN)])

    scanner.may_read.set()
    await scanner.until_scanned_with(SYFT)
    await scanner.node.api.change_settings(scan={"use_syft": False})
    await scanner.until_scanned_with(BUILT_IN)
    assert scanner.used_syft == [False, True, False]
    assert (await scanner.node.api.get("/cluster/catalogers"))["cataloger"] == {"revision": CATALOG_REVISION}


async def test_loss_of_syft_keeps_the_results_until_it_is_turned_off(scanner: Scanner) -> None:
    def recorded() -> Any:
        return scanner.node.api.services.state.read_local(catalogers.recorded_choice)

    await scanner.install(SYFT)
    await scanner.until_scanned_with(SYFT)
    await scanner.install(BUILT_IN)
    await until(lambda: BUILT_IN in recorded().members.values())

    report = await scanner.report()
    assert (report["catalogers"], report["needs_request"]) == ([str(SYFT)], False)
    (finding,) = check_catalogers(recorded())
    assert finding.problem.endswith("so scans wait")
    await scanner.node.push("team/new", python_image(flask="2.0"), "v1")
    assert "meridian doctor" in (await scanner.node.api.get("/scans/team/new", reference="v1"))["reason"]

    result = await scanner.node.api.change_settings(scan={"use_syft": False})
    assert "may admit" in result["warnings"][0]
    await scanner.until_scanned_with(BUILT_IN)
    await until(lambda: recorded().cataloger == BUILT_IN)


async def test_refusing_third_party_software_without_syft_gets_a_warning(scanner: Scanner) -> None:
    policy = {"repositories": ["team/**"], "vulnerabilities": {"third_party": "deny"}}
    assert "syft" in (await scanner.node.api.apply(document("AdmissionPolicy", "first", policy)))["warnings"][0]

    await scanner.install(SYFT)
    await scanner.until_scanned_with(SYFT)
    assert not (await scanner.node.api.apply(document("AdmissionPolicy", "second", policy)))["warnings"]


async def test_scan_starts_over_if_the_cataloger_changes_meanwhile(scanner: Scanner) -> None:
    scanner.may_read.clear()
    await scanner.install(SYFT)
    await until(lambda: len(scanner.used_syft) == 2)
    await scanner.install(NEWER_SYFT)
    scanner.may_read.set()
    await scanner.until_scanned_with(NEWER_SYFT)


async def test_unavailable_layer_keeps_the_old_result(scanner: Scanner, monkeypatch: pytest.MonkeyPatch) -> None:
    fetch = Mock(side_effect=OSError("the store is down"))
    monkeypatch.setattr("node.cluster.this_member.ThisMember.fetch", fetch)
    monkeypatch.setattr(worker, "GIVE_UP_SECONDS", -1)
    await scanner.install(SYFT)
    await until(lambda: fetch.called and not scanner.node.api.services.state.read_local(has_jobs))
    report = await scanner.report()
    assert (report["status"], report["catalogers"], report["needs_request"]) == ("completed", [str(BUILT_IN)], True)


async def test_failed_rescan_keeps_the_old_result_and_waits_for_a_change(scanner: Scanner) -> None:
    verdict = await scanner.enforce()
    scanner.error = "syft crashed"
    await scanner.install(SYFT)
    await until(lambda: len(scanner.used_syft) == 2)

    report = await scanner.node.report("team/app", "v1")
    assert (report["status"], len(report["findings"]), report["needs_request"]) == ("completed", 1, False)
    assert [gap["reason"] for gap in report["gaps"] if "syft crashed" in gap["detail"]] == ["scan_failed"]
    assert await scanner.enforce() == verdict
    search = await scanner.node.api.get("/search/contents", package="flask")
    assert (len(search["items"]), search["images"]["failed"]) == (1, 1)

    scanner.error = ""
    await scanner.install(SYFT)
    await scanner.until_scanned_with(SYFT)
    assert "scan_failed" not in [gap["reason"] for gap in (await scanner.report())["gaps"]]


@pytest.mark.parametrize(
    ("added", "reason"), [("pkg:pypi/django@1.0", "PYSEC-2"), ("pkg:cargo/serde@1.0.0", "does not cover")]
)
async def test_additions_of_a_rescan_get_the_grace_period(scanner: Scanner, added: str, reason: str) -> None:
    harmless = osv_record("PYSEC-1", "PyPI", "flask", severity="low")
    await scanner.node.advise(harmless, osv_record("PYSEC-2", "PyPI", "django", severity="critical"))
    assert await scanner.enforce() == ""

    scanner.packages = (added, "pkg:pypi/flask@1.0")
    for cataloger in (SYFT, NEWER_SYFT):
        await scanner.install(cataloger)
        await scanner.until_scanned_with(cataloger)
        assert await scanner.enforce(grace_period="1h") == ""
        assert (await scanner.node.api.get("/admissions/team/app", reference="v1"))["admitted_until"]
        assert reason in await scanner.enforce()

    await scanner.node.push("team/new", IMAGE, "v1")
    await scanner.enforce(grace_period="1h")
    assert reason in await scanner.node.refusal("team/new", "v1")


async def test_a_finding_that_returns_gets_no_new_grace_period(scanner: Scanner) -> None:
    for cataloger, package in ((SYFT, "six@1.0"), (NEWER_SYFT, "six@1.0"), (SYFT, "flask@1.0?distro=debian-12")):
        scanner.packages = (f"pkg:pypi/{package}",)
        await scanner.install(cataloger)
        await scanner.until_scanned_with(cataloger)
    assert "PYSEC-1" in await scanner.enforce(deny_severity="low", grace_period="1h")


async def test_other_qualifiers_give_a_known_finding_no_grace_period(scanner: Scanner) -> None:
    scanner.packages = ("pkg:pypi/flask@1.0?distro=debian-12&owner=deb%2Fpython3-flask",)
    await scanner.install(SYFT)
    await scanner.until_scanned_with(SYFT)
    assert "PYSEC-1" in await scanner.enforce(deny_severity="low", grace_period="1h")


async def test_other_qualifiers_give_a_known_gap_no_grace_period(scanner: Scanner) -> None:
    scanner.packages = ("pkg:golang/stdlib@1.22.1",)
    await scanner.node.push("team/app", python_image(flask="2.0"), "v1")
    await scanner.until_scanned_with(BUILT_IN)

    scanner.packages = ("pkg:golang/stdlib@1.22.1?distro=debian-12&owner=deb%2Frunc",)
    await scanner.install(SYFT)
    await scanner.until_scanned_with(SYFT)
    assert "does not cover" in await scanner.enforce(grace_period="1h")


async def test_image_is_not_pending_until_additions_are_matched(
    scanner: Scanner, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    async def is_rescanned() -> bool:
        return bool((await scanner.report())["packages"] == 2)

    monkeypatch.setattr(matching._Matcher, "_look_up", hang)
    scanner.packages = ("pkg:pypi/django@1.0", "pkg:pypi/flask@1.0")
    await scanner.install(SYFT)
    await until(is_rescanned)
    report = await scanner.report()
    assert (report["status"], report["in_progress"]) == ("completed", True)


async def test_rescans_wait_until_the_leader_has_an_index(scanner: Scanner, monkeypatch: pytest.MonkeyPatch) -> None:
    may_build = asyncio.Event()
    build_index = matching._Matcher._build_index

    async def build_later(matcher: matching._Matcher) -> set[str]:
        await may_build.wait()
        return await build_index(matcher)

    monkeypatch.setattr(matching._Matcher, "_build_index", build_later)
    await import_records(scanner.node.api, osv_record("PYSEC-2", "PyPI", "django"))
    monkeypatch.setattr(planner, "plan_jobs", plan_jobs := Mock(wraps=assignment.plan_jobs))
    await scanner.install(SYFT)
    await until(lambda: scanner.node.api.services.state.read_local(catalogers.cluster_cataloger) == SYFT)
    plan_jobs.reset_mock()
    await scanner.node.api.change_settings(scan={"timeout": "50s"})
    await until(lambda: plan_jobs.called)
    assert plan_jobs.call_args.args[1] == []

    may_build.set()
    await scanner.until_scanned_with(SYFT)


async def test_member_without_the_cataloger_gets_no_scans(scanner: Scanner, monkeypatch: pytest.MonkeyPatch) -> None:
    def join(**regions: str) -> None:
        members = [Mock(region=region, leaving=False) for region in regions.values()]
        for member, name in zip(members, regions, strict=True):
            member.name = name
        for module in (assignment, catalogers):
            monkeypatch.setattr(module, "get_membership", lambda _: Mock(members=members))

    def member_for(kind: JobKind) -> str:
        job = Job(kind, RepositoryName("team/app"), Digest.parse(IMAGE.digest))
        return scanner.node.api.services.state.read_local(lambda txn: assignment.choose_member(txn, job))

    choice = CatalogerChoice(SYFT, {"without": BUILT_IN, "fit": SYFT})
    monkeypatch.setattr(catalogers, "recorded_choice", lambda _: choice)
    join(without="eu", fit="us")
    assert (member_for(JobKind.SCAN), (await scanner.report())["reason"]) == ("fit", "")

    for module in (assignment, catalogers):
        monkeypatch.setattr(module, "denied_regions", lambda *_: {"us"})
    assert (member_for(JobKind.SCAN), member_for(JobKind.SIGNATURE)) == (assignment.NO_MEMBER, "without")
    assert f"has the cluster's cataloger ({SYFT})" in (await scanner.report())["reason"]
