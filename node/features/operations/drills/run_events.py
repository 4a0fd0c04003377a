"""The events with which a run enters the hash chain (docs/reference/events.md, "Drills")."""

from __future__ import annotations

import hashlib
import re

from consensus.model.drills import run_resource
from consensus.model.names import Digest
from consensus.state.commands.drills import DrillEventItem
from node.features.operations.drills.schemas import DrillRun

MAX_DETAIL_LENGTH = 1000


def digest_of(content: bytes) -> Digest:
    """Return the SHA-256 digest of a report or another file."""
    return Digest("sha256", hashlib.sha256(content).hexdigest())


def reason_of(run: DrillRun) -> str:
    """Return why a run was skipped or has not passed, or ""."""
    report = run.progress.report
    if run.progress.error or report is None:
        return run.progress.error
    if report.errors:
        return report.errors[0]
    missed = [objective for objective in report.objectives if not objective.passed]
    return "; ".join(f"{objective.name}: {objective.measured}, limit {objective.limit}" for objective in missed)


def events_of_change(run: DrillRun, stored: bytes, *, is_new: bool) -> tuple[DrillEventItem, ...]:
    """Return the events of a run that has just got this value. `stored` is its encoding, which is its report."""
    resource = run_resource(run.id)
    regions = ",".join(run.progress.regions)
    subject = f"{run.progress.drill} in {regions}" if regions else run.progress.drill
    facts = {"drill": run.progress.drill, "region": regions, "started_by": run.started_by}

    events = []
    if is_new and run.state != "skipped":
        events.append(DrillEventItem("drill.started", run.started_by, resource, _one_line(subject), facts=facts))
    if run.state == "running":
        return tuple(events)

    reason = reason_of(run)
    report = run.progress.report
    file_digest = report.file_digest if report else None
    result = {"state": run.state, "reason": reason, "stopped_by": run.stopped_by, "file_digest": file_digest}
    ended = DrillEventItem(
        type="drill.skipped" if run.state == "skipped" else "drill.finished",
        actor=run.started_by,
        resource=resource,
        detail=_one_line(": ".join(filter(None, (run.state, subject, reason)))),
        digest=digest_of(stored),
        facts=facts | {name: value for name, value in result.items() if value},
    )
    return (*events, ended)


def _one_line(text: str) -> str:
    return re.sub(r"[\x00-\x1f\x7f]", " ", text)[:MAX_DETAIL_LENGTH]
