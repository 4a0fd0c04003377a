"""The names by which the state and the events refer to drills."""

from __future__ import annotations

RUN_KIND = "DrillRun"  # The name is the id of the run, and the owner is its schedule, if any.
SKIP_KIND = "DrillSkip"  # The runs that were skipped. They are apart so that a running run is the newest of its kind.
CANARY_PROJECT = "meridian-drill"
CANARY_REPOSITORY = f"{CANARY_PROJECT}/canary"


def run_resource(run_id: str) -> str:
    """Return the `resource` of the events and audit records of a run."""
    return f"{RUN_KIND}/{run_id}"


def is_drill_traffic(record_type: str, resource: str) -> bool:
    """Return whether an event or an audit record is a drill's own push, pull or progress, which lists leave out."""
    return resource.startswith(f"{RUN_KIND}/") and not record_type.startswith("drill.")


def is_for_drills(repositories: str) -> bool:
    """Return whether a repository, or every match of a glob, is in the project that is meant for canary images."""
    return repositories.startswith(f"{CANARY_PROJECT}/")
