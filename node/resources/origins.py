"""The checks that keep a document from an import from taking over what has come into use since it was written."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import msgspec

from consensus.model.names import Digest
from consensus.model.projects import is_within
from consensus.model.resource_index import StoredResource
from consensus.state.read.catalog import has_manifests_from, manifests_added_since
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action, Caller, Forbidden
from node.errors import Conflict
from node.resources.kinds import ORIGIN_FIELD
from node.resources.plan import Key, Plan, Wanted
from node.schemas.base import Schema

RESERVATION_KIND = "ImportReservation"  # An internal kind. The name of a resource is that of a project.
EMPTY_RESERVATION_MS = 24 * 3600 * 1000


class Reservation(Schema, frozen=True):
    """The source of a project's images, before its `Project` exists.

    Attributes:
        origin: The origin for which the project's name is reserved, or "" if it is not reserved.
        checked_index: An import has found that all manifests which the project had at this log index are the origin's.
    """

    origin: str
    checked_index: int = 0


def find_reservation(project: str, txn: ReadTxn) -> tuple[Reservation, int]:
    """Return the reservation of a project's name, which is empty if it has ended, and the version of that record."""
    stored = get_resource(txn, RESERVATION_KIND, project)
    if stored is None:
        return Reservation(""), 0

    reservation = msgspec.json.decode(stored.spec, type=Reservation)
    is_recent = abs(clock.cluster_ms() - stored.time_ms) < EMPTY_RESERVATION_MS
    if is_recent or has_manifests_from(txn, project, reservation.checked_index):
        return reservation, stored.version
    return Reservation(""), stored.version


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
    """Raise Conflict if a new project would get an unexpected repository, or images from another source."""
    project = entry.document.name
    reservation, _ = find_reservation(project, txn)
    holder = reservation.origin
    if holder not in ("", entry.document.spec.get(ORIGIN_FIELD)):
        reason = f"its members and rules would also apply to images from {holder}; import again to get a new file"
        raise Conflict(entry.problem(reason, "expected_repositories"))

    expected = set(entry.document.expected_repositories or ())
    following = txn.repositories(f"{project}/", len(expected) + 1)
    foreign = [name for name in following if is_within(name, project) and name not in expected]
    unchecked = manifests_added_since(txn, project, reservation.checked_index)
    foreign += [f"{manifest.repository}@{Digest.from_bytes(manifest.digest)}" for manifest in unchecked]
    if foreign:
        reason = (
            f"its members and rules would also apply to {foreign[0]}, which this import is not known to have copied; "
            "import again without --dry-run, or remove this field if those images belong to the project"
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
