"""The conditions that several operations on repositories share."""

from __future__ import annotations

from consensus.model.project_limits import ADVISORY_REPOSITORY
from consensus.model.projects import project_of
from consensus.state.read.rules.history_usage import read_policy
from consensus.state.read.view import ReadTxn
from node.config.schema import Config
from node.errors import Conflict
from node.units import format_count, format_duration

RESERVED_PREFIX = f"{project_of(ADVISORY_REPOSITORY)}/"


def require_removable(config: Config, repository: str) -> None:
    """Raise Conflict if no client may take all images away from this name."""
    if repository == ADVISORY_REPOSITORY:
        raise Conflict(f"{repository} holds the registry's own data. Use `meridian advisories` to change it.")
    if not (config.registry.delete_tags and config.registry.delete_manifests):
        raise Conflict(
            f"{repository} cannot be deleted or renamed, because registry.delete_tags or registry.delete_manifests is "
            "false"
        )


def undo_notes(txn: ReadTxn, misnamed_tags: int) -> list[str]:
    """Describe the limits on undoing a deletion. `misnamed_tags` of its tags break a tag rule."""
    window = format_duration(txn.inspect(read_policy).rollback_window_seconds)
    notes = [f"The deletion can be undone within the rollback window of {window}."]
    if misnamed_tags:
        notes.append(f"A TagRule refuses {format_count(misnamed_tags, 'tag')}, so it must change before an undo.")
    return notes
