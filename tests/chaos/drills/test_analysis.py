"""Tests the measurements, the verdict and the reports on recorded runs whose true values are known."""

from __future__ import annotations

import hashlib
import json
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import msgspec
import pytest

from chaos.drills import session
from chaos.drills.analysis import ClientOutage, DrillReport, FaultRecord, RunRecord, analyze, find_outages
from chaos.drills.chart import MAX_POINTS, PANEL_WIDTH, timeline_svg
from chaos.drills.probes import Attempt, CanaryImage, ProbeKind
from chaos.drills.report import earlier_runs, summarize, write_reports
from chaos.drills.routing import Move, Route
from chaos.drills.spec import Drill, Fault, Objectives
from node.features.operations.drills.schemas import DrillFault, DrillObjective, DrillSummary

TARGET = {"kind": "lab", "name": "a", "cluster_id": "1", "release": "1.0", "routing": "DNS"}
NO_CLIENT: Any = None


def attempts(kind: ProbeKind, *outages: tuple[float, float]) -> list[Attempt]:
    """Return four instant attempts per second from time 100 to 140, which fail strictly within the outages."""
    times = [100 + step / 4 for step in range(160)]
    return [Attempt("eu", kind, "eu", t, t, "refused" * any(a < t < b for a, b in outages)) for t in times]


def image(tag: str, pushed_at: float) -> CanaryImage:
    return CanaryImage(tag, f"manifest-{tag}", f"layer-{tag}", pushed_at, NO_CLIENT, Route("http://eu", "eu"))


def leader_loss() -> RunRecord:
    """Return a run in which eu dies at 110, pulls return at 114, pushes return at 118, and eu starts at 125."""
    transitions = [(90, "leader_elected"), (112, "leader_lost"), (113, "leader_elected"), (117.5, "lease_expired")]
    return RunRecord(
        100,
        140,
        [FaultRecord("kill eu", ("eu",), 110, 125, 131, transitions)],
        attempts("pull", (110, 114)) + attempts("push", (110, 118), (130, 132)),
        {"eu": [Move(99, "eu"), Move(113.5, "us"), Move(131, "eu")]},
    )


def judge(run: RunRecord, started: str = "2026-01-01T00:00:00.000Z", **objectives: Any) -> DrillReport:
    drill = Drill(name="test", faults=(Fault(action="kill"),), objectives=Objectives(**objectives))
    return analyze(drill, run, started, TARGET)


def test_recovery_times_are_split_into_phases_and_exclude_the_failback() -> None:
    report = judge(leader_loss())
    (fault,) = report.faults
    assert (report.rto_seconds, report.failback_seconds) == ({"pull": 4, "push": 8}, 6)
    assert fault.rto["pull"].phases == {"dns": 3.5, "detection": 0, "election": 0, "lease_expiry": 0, "other": 0.5}
    assert fault.rto["push"].phases == {"detection": 2, "election": 1, "lease_expiry": 4.5, "dns": 0, "other": 0.5}
    assert fault.failback_outage_seconds == {"pull": 0, "push": 2}


def test_brief_success_does_not_end_an_outage_and_hanging_requests_are_one() -> None:
    assert find_outages(attempts("pull", (110, 113), (113.25, 116)), "eu", 105, 140) == [ClientOutage("eu", 110, 116)]
    answered = [each for each in attempts("pull", (110, 116)) if not each.error]
    assert find_outages(answered, "eu", 105, 140) == [ClientOutage("eu", 110, 116)]
    assert find_outages(attempts("pull", (110, 999)), "eu", 105, 140) == [ClientOutage("eu", 110, 140)]


def test_recovery_point_counts_each_missing_image_once() -> None:
    run, late, lost = leader_loss(), image("late", 107), image("lost", 109)
    run.faults[0].missing, run.lost = {late: "blob", lost: "blob"}, {lost: "blob", image("untagged", 120): "tag"}
    rpo = judge(run).rpo
    assert (rpo.unavailable_blobs, rpo.lost_blobs, rpo.lost_tags, rpo.seconds) == (2, 1, 1, 3)
    assert not judge(run).passed
    assert not judge(run, lost_blobs=None).passed
    assert not judge(run, lost_tags=None, rpo_seconds=5).passed
    assert judge(run, lost_tags=None, lost_blobs=None).passed
    run.faults[0].missing, run.lost = {image("during the injection", 110.1): "blob"}, {}
    assert not judge(run, rpo_seconds=0).passed


def test_missed_objective_anomaly_or_abort_fails_the_drill() -> None:
    assert judge(leader_loss(), pull_rto_seconds=4, push_rto_seconds=8, failback_seconds=6, error_rate=0.2).passed
    for objective in ("pull_rto_seconds", "push_rto_seconds", "failback_seconds", "error_rate"):
        report = judge(leader_loss(), "", **{objective: 0.1})
        assert (report.passed, [each.name for each in report.objectives if not each.passed]) == (False, [objective])
    inconsistent, aborted, unfinished = leader_loss(), leader_loss(), leader_loss()
    inconsistent.anomalies, aborted.errors, unfinished.faults = ["a stale read"], ["aborted"], []
    assert not any(judge(run).passed for run in (inconsistent, aborted, unfinished))


def test_reactions_to_a_partial_failure_are_measured_and_fail_if_they_never_happen() -> None:
    def measure(run: RunRecord) -> dict[str, tuple[float | None, bool]]:
        report = judge(
            run,
            lost_tags=None,
            lost_blobs=None,
            failed_pulls=0,
            diagnosis_seconds=15,
            reroute_seconds=3,
            repair_seconds=30,
        )
        return {objective.name: (objective.measured, objective.passed) for objective in report.objectives[:-1]}

    run = leader_loss()
    fault = run.faults[0]
    fault.definition = Fault(action="hang", process="metadata")
    fault.diagnosed_at = 112
    fault.repaired_at = 124
    assert measure(run) == {
        "failed_pulls": (15, False),
        "diagnosis_seconds": (2, True),
        "reroute_seconds": (3.5, False),
        "repair_seconds": (14, True),
    }

    fault.diagnosed_at = fault.repaired_at = None
    run.attempts = attempts("pull") + attempts("push", (110, 118))
    stays = [Move(99, "eu")]
    returns = [Move(99, "eu"), Move(111, "us"), Move(112, "eu")]
    leaves_afterwards = [Move(99, "eu"), Move(126, "us")]
    for moves in (stays, returns, leaves_afterwards):
        run.moves = {"eu": moves, "other": [Move(99, "eu"), Move(111, "us")]}
        assert list(measure(run).values()) == [(0, True), (None, False), (None, False), (None, False)]


def test_drill_whose_fault_was_refused_says_so_and_judges_no_objective(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    run = leader_loss()
    run.faults = []
    run.errors = ["the fault (kill eu) was refused or did not take effect: eu is unreachable"]
    report = judge(run, pull_rto_seconds=10, push_rto_seconds=10)
    assert (report.passed, report.objectives) == (False, [])

    write_reports(report, run, tmp_path)
    session.show_summary(report, tmp_path)
    for text in (capsys.readouterr().out, (tmp_path / "report.html").read_text()):
        assert run.errors[0] in text
        assert "measured nothing, because no fault was injected" in text
        assert "not measured" not in text
    cases = ElementTree.parse(tmp_path / "junit.xml").findall(".//testcase")
    assert [(case.get("name"), len(case)) for case in cases] == [("completed", 1)]
    assert earlier_runs(report, tmp_path / "runs") == []

    run.anomalies = ["a stale read"]
    assert [objective.name for objective in judge(run).objectives] == ["anomalies"]


@pytest.mark.parametrize("has_fault", [False, True])
def test_figures_that_an_aborted_drill_has_not_measured_are_null(tmp_path: Path, has_fault: bool) -> None:
    run = leader_loss()
    run.errors = ["aborted: user:alice stopped the drill"]
    run.faults[0].failback_end = None
    run.faults = run.faults if has_fault else []
    report = judge(run, pull_rto_seconds=10)
    write_reports(report, run, tmp_path)

    content = (tmp_path / "report.json").read_bytes()
    written = json.loads(content)
    assert written["rto_seconds"] == {"pull": None, "push": None}
    assert {written["rpo"][name] for name in ("seconds", "lost_tags", "lost_blobs", "unavailable_blobs")} == {None}
    assert "None" not in (tmp_path / "report.html").read_text()

    summary = summarize(report)
    through_dns = msgspec.structs.replace(report, target={"global_url": "https://registry.example"})
    assert (summary.uses_dns, summarize(through_dns).uses_dns) == (False, True)
    assert {summary.pull_rto_seconds, summary.push_rto_seconds, summary.rpo_seconds, summary.lost_tags} == {None}
    assert summary.file_digest == f"sha256:{hashlib.sha256(content).hexdigest()}"


def test_reports_escape_text_and_compare_with_earlier_runs(tmp_path: Path) -> None:
    run = leader_loss()
    write_reports(judge(run), run, tmp_path)
    (tmp_path / "runs/20260101T120000000Z-test.json").write_text("{")
    run.errors, run.faults[0].title = ["<script>\x1b"], "kill <script> $^$"
    write_reports(judge(run, "2026-01-02T00:00:00.000Z", pull_rto_seconds=1), run, tmp_path)
    html = (tmp_path / "report.html").read_text()
    assert ("<svg" in html, "<script" in html, "<td>2026-01-01T00:00:00.000Z</td>" in html) == (True, False, True)
    report = json.loads((tmp_path / "report.json").read_text())
    assert (report["passed"], report["rto_seconds"]) == (False, {"pull": 4, "push": 8})
    failed = ElementTree.parse(tmp_path / "junit.xml").findall(".//testcase[failure]")
    assert [each.get("name") for each in failed] == ["pull_rto_seconds", "lost_tags", "lost_blobs", "completed"]


def test_summary_has_readable_labels_and_the_phases_of_the_longest_outage() -> None:
    summary = summarize(judge(leader_loss(), push_rto_seconds=5))
    assert (summary.passed, summary.pull_rto_seconds, summary.push_rto_seconds) == (False, 4, 8)
    assert summary.objectives[0] == DrillObjective("Push recovery time (RTO)", "8 s", "5 s", passed=False)
    assert summary.faults == (
        DrillFault("kill eu", {"detection": 2, "election": 1, "lease expiry": 4.5, "other": 0.5}),
    )


def test_summary_fits_the_limits_of_the_api_and_omits_hooks() -> None:
    run, hook = leader_loss(), Fault(action="hook", start="cut --token secret", stop="mend")
    run.errors += ["aborted: `cut --token secret` exited with code 1: bad secret", *["x" * 1000] * 20]
    report = analyze(Drill(name="test", faults=(hook,)), run, "2026-01-01T00:00:00.000Z", TARGET)
    summary = msgspec.json.decode(msgspec.json.encode(summarize(report)), type=DrillSummary)
    assert summary.errors[0] == "aborted: a hook failed; see the runner's report"


def chart_of(run: RunRecord) -> ElementTree.Element:
    return ElementTree.fromstring(timeline_svg(judge(run), run))


def points_of(chart: ElementTree.Element, series: str) -> list[tuple[float, float]]:
    (path,) = chart.iterfind(f"*[@data-client='eu']/*[@data-series='{series}']")
    return [(float(x), float(y)) for x, y in re.findall(r"M([\d.]+) ([\d.]+)", path.attrib["d"])]


def test_chart_shows_every_request_the_regions_and_the_milestones() -> None:
    run = leader_loss()
    chart = chart_of(run)
    assert sum(len(points_of(chart, series)) for series in ("pull", "push", "failed")) == len(run.attempts)
    title = "kill eu: detected +2.0 s, elected +3.0 s, rerouted +3.5 s, leases ended +7.5 s"
    assert {title, "sent to eu", "sent to us", "0", "5", "40"} <= set(chart.itertext())


def test_chart_of_a_long_drill_keeps_the_slowest_request_at_its_time_and_duration() -> None:
    run = leader_loss()
    fast = [Attempt("eu", "pull", "eu", 101, 101)] * (2 * MAX_POINTS + 1)
    run.attempts = [*fast, Attempt("eu", "pull", "eu", 120, 130), *fast]
    chart = chart_of(run)
    (tick,) = chart.iterfind(".//{*}text[.='10 s']")
    assert len(points_of(chart, "pull")) <= MAX_POINTS
    assert (PANEL_WIDTH / 2, float(tick.attrib["y"])) in points_of(chart, "pull")


def test_chart_of_a_drill_that_was_aborted_at_once_has_empty_panels() -> None:
    assert "client a<b" in chart_of(RunRecord(100, 100, moves={"a<b": []})).itertext()
