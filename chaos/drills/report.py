"""Writes the report of a drill as HTML, JSON and JUnit XML, and keeps the earlier reports for comparison."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from xml.etree import ElementTree

import msgspec
from msgspec.structs import replace

from chaos.drills.analysis import DrillReport, FaultResult, ObjectiveResult, RunRecord
from chaos.drills.chart import MILESTONE_LABELS, render_template, timeline_svg
from node.features.operations.drills.run_events import digest_of
from node.features.operations.drills.schemas import (
    LOST_BLOBS_LABEL,
    LOST_TAGS_LABEL,
    MAX_ERROR_LENGTH,
    MAX_ERRORS,
    MAX_FAULTS,
    MAX_TITLE_LENGTH,
    NOT_MEASURED,
    PULL_RTO_LABEL,
    PUSH_RTO_LABEL,
    RPO_LABEL,
    UNAVAILABLE_BLOBS_LABEL,
    DrillFault,
    DrillObjective,
    DrillSummary,
)

MAX_EARLIER_RUNS = 10
_IDS = ("cluster_id", "name")  # A cluster has several addresses, and a lab gets a new id at each start.
LABELS = {
    "pull_rto_seconds": PULL_RTO_LABEL,
    "push_rto_seconds": PUSH_RTO_LABEL,
    "rpo_seconds": RPO_LABEL,
    "lost_tags": LOST_TAGS_LABEL,
    "lost_blobs": LOST_BLOBS_LABEL,
    "unavailable_blobs": UNAVAILABLE_BLOBS_LABEL,
    "error_rate": "Failed requests",
    "failback_seconds": "Failback time",
    "failed_pulls": "Failed pulls",
    "diagnosis_seconds": "Time until the cause is named",
    "reroute_seconds": "Time until the clients have left",
    "repair_seconds": "Time until the process is replaced",
    "anomalies": "Consistency anomalies",
}
PHASE_LABELS = {
    "detection": "detection",
    "election": "election",
    "lease_expiry": "lease expiry",
    "dns": "rerouting",
    "other": "other",
}


def format_value(name: str, value: float | None) -> str:
    """Format the value or the limit of the objective `name` with its unit."""
    if value is None:
        return NOT_MEASURED
    if name == "error_rate":
        return f"{100 * value:.3g}%"
    return f"{value:g} s" if name.endswith("seconds") else f"{value:g}"


def summarize(report: DrillReport) -> DrillSummary:
    """Return the part of a report that the cluster keeps, shortened to the limits of the API."""
    return DrillSummary(
        drill=report.drill,
        passed=report.passed,
        started=report.started,
        seconds=report.seconds,
        pull_rto_seconds=report.rto_seconds["pull"],
        push_rto_seconds=report.rto_seconds["push"],
        acknowledged_pushes=report.rpo.acknowledged_pushes,
        lost_tags=report.rpo.lost_tags,
        unavailable_blobs=report.rpo.unavailable_blobs,
        rpo_seconds=report.rpo.seconds,
        objectives=tuple(map(_summarize_objective, report.objectives)),
        faults=tuple(map(_summarize_fault, report.faults[:MAX_FAULTS])),
        errors=tuple(_without_hooks(error, report)[:MAX_ERROR_LENGTH] for error in report.errors[:MAX_ERRORS]),
        file_digest=str(digest_of(_json(report).encode())),
        uses_dns="global_url" in report.target,
    )


def _json(report: DrillReport) -> str:
    return msgspec.json.format(msgspec.json.encode(report)).decode() + "\n"


def _summarize_objective(objective: ObjectiveResult) -> DrillObjective:
    """Return an objective with a readable label, and with units."""
    measured = format_value(objective.name, objective.measured)
    limit = format_value(objective.name, objective.limit)
    return DrillObjective(LABELS[objective.name], measured, limit, objective.passed)


def _summarize_fault(fault: FaultResult) -> DrillFault:
    longest = max(fault.rto.values(), key=lambda recovery: recovery.seconds or 0)
    phases = {PHASE_LABELS[name]: seconds for name, seconds in longest.phases.items() if seconds > 0}
    return DrillFault(fault.title[:MAX_TITLE_LENGTH], phases)


def _without_hooks(error: str, report: DrillReport) -> str:
    """Remove the command and the output of a failed hook from an error, because they may contain secrets."""
    hooks = []
    for fault in report.definition.faults:
        hooks += [f"`{command}`" for command in (fault.start, fault.stop) if command]

    positions = [error.index(hook) for hook in hooks if hook in error]
    if not positions:
        return error
    return f"{error[: min(positions)]}a hook failed; see the runner's report"


def write_reports(report: DrillReport, run: RunRecord, directory: Path) -> None:
    """Write report.html, report.json, junit.xml and timeline.svg, and keep a copy of the first two in `runs/`.

    Raises:
        OSError: a file cannot be written.
    """
    chart = timeline_svg(report, run)
    archive = directory / "runs"
    archive.mkdir(parents=True, exist_ok=True)
    contents = {
        "json": _json(report),
        "html": _html(report, chart, earlier_runs(report, archive)),
    }
    timestamp = re.sub("[-:.]", "", report.started)

    for suffix, content in contents.items():
        (directory / f"report.{suffix}").write_text(content, "utf-8")
        (archive / f"{timestamp}-{report.drill}.{suffix}").write_text(content, "utf-8")
    (directory / "timeline.svg").write_text(chart, "utf-8")
    _junit(report).write(directory / "junit.xml", "utf-8", xml_declaration=True)


def earlier_runs(report: DrillReport, archive: Path) -> list[DrillReport]:
    """Return the latest runs of the same drill on the same cluster, newest first.

    Unreadable files are skipped, and so are the runs that injected no fault.
    """
    runs: list[DrillReport] = []
    for path in sorted(archive.glob(f"*Z-{report.drill}.json"), reverse=True):
        with contextlib.suppress(OSError, ValueError, msgspec.MsgspecError):
            earlier = msgspec.json.decode(path.read_bytes(), type=DrillReport)
            is_same_cluster = any(earlier.target.get(key) == report.target[key] for key in _IDS)
            if is_same_cluster and earlier.faults:
                runs.append(_with_nulls(earlier))
        if len(runs) == MAX_EARLIER_RUNS:
            break
    return runs


def _with_nulls(report: DrillReport) -> DrillReport:
    """Remove the recovery times and the recovery point that an earlier release has written without measuring them."""
    if not report.errors:
        return report
    is_recovered = all(fault.failback_seconds is not None for fault in report.faults)
    rto = report.rto_seconds if is_recovered else dict.fromkeys(report.rto_seconds)
    return replace(report, rto_seconds=rto, rpo=replace(report.rpo, seconds=report.rpo.seconds or None))


def _html(report: DrillReport, chart: str, earlier: list[DrillReport]) -> str:
    return render_template(
        "report.html",
        report=report,
        chart=chart,
        earlier=earlier,
        labels=LABELS,
        milestone_labels=MILESTONE_LABELS,
        phases=PHASE_LABELS,
        value=format_value,
        definition=msgspec.yaml.encode(report.definition).decode(),
    )


def _junit(report: DrillReport) -> ElementTree.ElementTree:
    """Return a test suite with one case for each objective, and one that fails if the drill did not complete."""
    failures = {objective.name: "" if objective.passed else _failure(objective) for objective in report.objectives}
    failures["completed"] = "; ".join(report.errors)
    counts = {"tests": str(len(failures)), "failures": str(sum(map(bool, failures.values())))}

    root = ElementTree.Element("testsuites")
    suite = ElementTree.SubElement(
        root, "testsuite", counts, name=report.drill, time=str(report.seconds), timestamp=report.started
    )
    for name, message in failures.items():
        case = ElementTree.SubElement(suite, "testcase", classname=f"drill.{report.drill}", name=name)
        if message:
            ElementTree.SubElement(case, "failure", message=re.sub(r"[\x00-\x1f]", " ", message))
    return ElementTree.ElementTree(root)


def _failure(objective: ObjectiveResult) -> str:
    name = objective.name
    return f"{LABELS[name]}: {format_value(name, objective.measured)}, limit {format_value(name, objective.limit)}"
