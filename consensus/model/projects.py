"""The names of projects, and of the repositories and resources that belong to them.

A project is the first segment of a repository's name. A resource of a project is stored under the qualified name
`PROJECT/NAME`, so everything that is keyed by a resource's name keeps projects apart.
"""

from __future__ import annotations

import re
from typing import Annotated

from msgspec import Meta

from consensus.model.globs import END, has_wildcard, matches

PROJECT_KIND = "Project"
NO_PROJECT = ""  # The project of a cluster-wide resource.

PROJECT_PATTERN = r"[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*"
PROJECT_RULE = Meta(
    examples=["payments"],
    extra_json_schema={"x-rule": 'use lowercase letters and digits, with a single ".", "_" or "-" between them'},
)
ProjectName = Annotated[str, Meta(max_length=63, pattern=f"^{PROJECT_PATTERN}{END}"), PROJECT_RULE]
OptionalProject = Annotated[str, Meta(max_length=63, pattern=f"^({PROJECT_PATTERN})?{END}"), PROJECT_RULE]


def project_of(repository: str) -> str:
    """Return the project to which a repository is accounted. No `Project` resource has to exist for it."""
    return repository.partition("/")[0]


def repositories_of(project: str) -> str:
    """Return the glob of all repositories that the resources of a project can select."""
    return f"{project}/**"


def is_within(glob: str, project: str) -> bool:
    """Return whether every repository that matches a glob is in the project."""
    return glob.startswith(f"{project}/")


def can_match_project(glob: str, project: str) -> bool:
    """Return whether a repository glob can match a name whose first segment is the project."""
    first_segment = re.sub(r"\*\*.*", "*", project_of(glob))
    return matches((first_segment,), project) if has_wildcard(first_segment) else first_segment == project


def qualified_name(project: str, name: str) -> str:
    """Return the name under which a resource is stored."""
    return f"{project}/{name}" if project else name


def split_name(stored_name: str) -> tuple[str, str]:
    """Return the project, which may be NO_PROJECT, and the short name of a stored resource."""
    project, _, name = stored_name.rpartition("/")
    return project, name


def project_of_resource(kind: str, stored_name: str) -> str:
    """Return the project that a stored resource belongs to, or that it defines if it is a `Project`."""
    return stored_name if kind == PROJECT_KIND else split_name(stored_name)[0]
