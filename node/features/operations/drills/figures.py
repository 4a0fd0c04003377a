"""Converts between summaries with null for a figure that was not measured, and those of earlier releases with 0."""

from __future__ import annotations

from msgspec.structs import replace

from node.features.operations.drills.schemas import (
    LOST_BLOBS_LABEL,
    LOST_TAGS_LABEL,
    NOT_MEASURED,
    PULL_RTO_LABEL,
    PUSH_RTO_LABEL,
    RPO_LABEL,
    UNAVAILABLE_BLOBS_LABEL,
    DrillObjective,
    DrillProgress,
)


def with_nulls(progress: DrillProgress) -> DrillProgress:
    """Return a progress in whose summary the figures that an earlier release did not measure are null.

    A run that did not complete has measured no recovery time, and only those losses that it has found.
    """
    report = progress.report
    if report is None or report.file_digest or (report.faults and not report.errors):
        return progress

    report = replace(
        report,
        pull_rto_seconds=None,
        push_rto_seconds=None,
        rpo_seconds=report.rpo_seconds or None,
        lost_tags=report.lost_tags or None,
        unavailable_blobs=report.unavailable_blobs or None,
        objectives=tuple(map(_of_incomplete_run, report.objectives)),
    )
    return replace(progress, report=report)


def _of_incomplete_run(objective: DrillObjective) -> DrillObjective:
    is_recovery_time = objective.name in (PULL_RTO_LABEL, PUSH_RTO_LABEL)
    is_loss = objective.name in (RPO_LABEL, LOST_TAGS_LABEL, LOST_BLOBS_LABEL, UNAVAILABLE_BLOBS_LABEL)
    if is_recovery_time or (is_loss and objective.measured in ("0", "0 s")):
        return replace(objective, measured=NOT_MEASURED, passed=False)
    return objective
