"""The checks that keep a document from an import from taking over what has come into use since it was written."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from consensus.model.projects import is_within
from consensus.state.catalog import has_only_pushed_tags
from consensus.state.resources import StoredResource, get_resource
from consensus.state.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller, Forbidden
from node.errors import Conflict
from node.resources.kinds import ORIGIN_FIELD
from node.resources.plan import Key, Plan, Wanted
from node.schemas.base import Schema

RESERVATION_KIND = "ImportReservation"  # An internal kind. The name of a resource is that of a project.
EMPTY_RESERVATION_MS = 24 * 3600 * 1000


class Reservation(Schema, frozen=True):
    """The origin of the images that imports have copied into a project, or "" if none is recorded."""

    origin: str


def reserved_origin(project: str, txn: ReadTxn) -> tuple[str, int]:
    """Return the origin for which a project's name is reserved, or "", and the version of that record."""
    stored = get_resource(txn, RESERVATION_KIND, project)
    if stored is None:
        return "", 0

    has_images = any(is_within(repository, project) for repository in txn.repositories(f"{project}/", 1))
    is_recent = abs(clock.cluster_ms() - stored.time_ms) < EMPTY_RESERVATION_MS
    reservation = msgspec.json.decode(stored.spec, type=Reservation)
    return reservation.origin if has_images or is_recent else "", stored.version


def check_origin(entry: Wanted, stored: StoredResource | None, caller: Caller) -> None:
    """Check the origin in a document's spec, and the owner of a document from an import.

    Raises:
        Conflict: the stored resource has another origin or owner, or none.
        Forbidden: the resource is new, and the caller is no administrator. A later import would take it for its own.
    """
    if entry.document.imported_from and stored and stored.owner != entry.document.owner:
        reason = "the name is taken by a resource that this import did not create; import again to get a new file"
        raise Conflict(entry.problem(reason, "imported_from"))

    origin = entry.spec.get(ORIGIN_FIELD) if entry.spec else None
    if not origin:
        return

    if stored is None and not caller.allows(Action.MANAGE):
        problem = entry.problem("only an administrator can set the origin; leave it out", f"spec.{ORIGIN_FIELD}")
        raise Forbidden(f"access denied: {problem.message}")
    if stored and msgspec.json.decode(stored.spec).get(ORIGIN_FIELD) != origin:
        reason = f"the name is taken by a resource that does not come from {origin}; import again to get a new file"
        raise Conflict(entry.problem(reason, f"spec.{ORIGIN_FIELD}"))


def check_repositories(entry: Wanted, txn: ReadTxn) -> None:
    """Raise Conflict if a new project would get a repository that is unexpected, or that its import did not fill."""
    project = entry.document.name
    holder, _ = reserved_origin(project, txn)
    if holder not in ("", entry.document.spec.get(ORIGIN_FIELD)):
        reason = f"its members and rules would also apply to images from {holder}; import again to get a new file"
        raise Conflict(entry.problem(reason, "expected_repositories"))

    expected = set(entry.document.expected_repositories or ())
    for repository in txn.repositories(f"{project}/", len(expected) + 1):
        if not is_within(repository, project):
            break
        if repository not in expected or has_only_pushed_tags(txn, repository):
            reason = (
                f"its members and rules would also apply to {repository}, which this import did not copy; "
                "import again, or remove this field if those images belong to the project"
            )
            raise Conflict(entry.problem(reason, "expected_repositories"))


def leftover_warnings(plan: Plan, wanted: Mapping[Key, Wanted]) -> Iterator[str]:
    """Yield a warning for each resource that an import's earlier file put into a project, and this one lacks."""
    imports = {(key.project, entry.document.imported_from) for key, entry in wanted.items() if key.project}
    for key, stored in plan.current.items():
        is_imported = bool(stored.owner) and (key.project, stored.owner) in imports
        if is_imported and key not in wanted and key not in plan.writes:
            yield (
                f"{key.kind} {key.name} is from an earlier import, and stays in force although this file lacks it; "
                f"if it is outdated, run `meridian delete {key.kind} {key.name}`"
            )
