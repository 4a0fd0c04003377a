"""The check of the field `origin`, by which an import recognizes the projects and accounts that it has created."""

from __future__ import annotations

import msgspec

from consensus.model.resource_index import StoredResource
from node.access import Action, Caller, Forbidden
from node.errors import Conflict
from node.resources.kinds import ORIGIN_FIELD
from node.resources.plan import Wanted


def check_origin(entry: Wanted, stored: StoredResource | None, caller: Caller) -> None:
    """Check the origin in a document's spec. A resource gets its origin from an administrator, and then keeps it.

    Raises:
        Conflict: the stored resource has another origin.
        Forbidden: the caller is no administrator. An import would copy the images of that origin into the project.
    """
    origin = entry.spec.get(ORIGIN_FIELD) if entry.spec else None
    stored_origin = msgspec.json.decode(stored.spec).get(ORIGIN_FIELD) if stored and origin else None
    if not origin or origin == stored_origin:
        return

    field = f"spec.{ORIGIN_FIELD}"
    if stored_origin:
        raise Conflict(entry.problem(f"the resource comes from {stored_origin}, and that cannot change", field))
    if not caller.allows(Action.MANAGE):
        problem = entry.problem("only an administrator can set the origin; leave it out", field)
        raise Forbidden(f"access denied: {problem.message}")
