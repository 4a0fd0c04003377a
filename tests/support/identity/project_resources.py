"""Short ways to create projects, their resources and their maintainers on an in-process node."""

from __future__ import annotations

from typing import Any

from tests.support.access import Credentials, SecuredNode
from tests.support.management import Json, document


def in_project(project: str, kind: str, name: str = "own", **spec: Any) -> Json:
    """Return the document of a project's resource."""
    return document(kind, name, spec, project=project)


def projects(*names: str) -> list[Json]:
    """Return the documents of projects."""
    return [document("Project", name) for name in names]


async def maintainer_of(node: SecuredNode, project: str) -> Credentials:
    """Create the user `lead`, who maintains an existing project."""
    lead = await node.user("lead")
    await node.admin.apply(in_project(project, "RoleBinding", "lead", subjects=["user:lead"], role="maintainer"))
    return lead
