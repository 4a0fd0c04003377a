"""The checks that keep a document from an import from taking over what has come into use since it was written."""

from __future__ import annotations

import msgspec

from consensus.model.projects import is_within
from consensus.state.catalog import has_only_pushed_tags
from consensus.state.resources import StoredResource
from consensus.state.view import ReadTxn
from node.access import Action, Caller, Forbidden
from node.errors import Conflict
from node.resources.kinds import ORIGIN_FIELD
from node.resources.plan import Wanted


def check_origin(entry: Wanted, stored: StoredResource | None, caller: Caller) -> None:
    """Check the origin in a document's spec, if it has one.

    Raises:
        Conflict: the stored resource has another origin, or none.
        Forbidden: the resource is new, and the caller is no administrator. A later import would take it for its own.
    """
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
    """Raise Conflict if a new project would get a repository that is unexpected, or that no import has filled."""
    project = entry.document.name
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
