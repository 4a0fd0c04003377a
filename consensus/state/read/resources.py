"""Reads of the resource table, which `consensus.state.apply.resources` describes."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from consensus.model.projects import NO_PROJECT, PROJECT_KIND
from consensus.model.resource_index import StoredResource
from consensus.state.read.view import ReadTxn

_SELECT = "SELECT kind, name, spec, version, owner, time_ms, actor FROM resources"
SECTION_MOD_INDEX = "SELECT mod_index FROM resource_sections WHERE kind = ? AND project = ?"


class Section(NamedTuple):
    """The resources of one kind in one project. NO_PROJECT selects the cluster-wide ones, and None selects all."""

    kind: str
    project: str | None

    @property
    def label(self) -> str:
        """The key of the section in `WriteResources.unchanged`."""
        return self.kind if self.project is None else f"{self.kind}/{self.project}"


def get_resource(txn: ReadTxn, kind: str, name: str) -> StoredResource | None:
    """Return a resource, or None if it does not exist."""
    txn.kind_mod_index(kind)
    rows = txn.unobserved_rows(f"{_SELECT} WHERE kind = ? AND name = ?", kind, name)
    return StoredResource(*rows[0]) if rows else None


def list_resources(txn: ReadTxn, kind: str, after: str = "", limit: int = -1) -> list[StoredResource]:
    """Return up to `limit` resources of a kind (all by default) whose names follow `after` in ASCII order."""
    txn.kind_mod_index(kind)
    rows = txn.unobserved_rows(f"{_SELECT} WHERE kind = ? AND name > ? ORDER BY name LIMIT ?", kind, after, limit)
    return [StoredResource(*row) for row in rows]


def list_section(txn: ReadTxn, section: Section) -> list[StoredResource]:
    """Return the resources of a section, sorted by name. The section of a project's kind `Project` is the project."""
    kind, project = section
    if project is None:
        return list_resources(txn, kind)
    if kind == PROJECT_KIND:
        stored = get_resource(txn, kind, project)
        return [stored] if stored else []

    txn.kind_mod_index(kind)
    if project == NO_PROJECT:
        query = f"{_SELECT} INDEXED BY cluster_wide_resources WHERE kind = ? AND instr(name, '/') = 0 ORDER BY name"
        rows = txn.unobserved_rows(query, kind)
    else:  # "0" follows "/" in ASCII.
        query = f"{_SELECT} WHERE kind = ? AND name > ? AND name < ? ORDER BY name"
        rows = txn.unobserved_rows(query, kind, f"{project}/", f"{project}0")
    return [StoredResource(*row) for row in rows]


def section_mod_index(txn: ReadTxn, section: Section) -> int:
    """Return the index of the last change to a section, or 0."""
    of_kind = txn.kind_mod_index(section.kind)
    if section.project is None:
        return of_kind
    rows = txn.unobserved_rows(SECTION_MOD_INDEX, *section)
    return rows[0][0] if rows else 0


def mod_index_for(txn: ReadTxn, kinds: Collection[str], project: str) -> int:
    """Return the index of the last change to a resource of the kinds that is cluster-wide or belongs to a project."""
    txn.kind_mod_index(*kinds)  # This records that the read depends on the kinds.
    query = "SELECT mod_index FROM resource_sections WHERE kind = ? AND project IN ('', ?)"
    return max((mod_index for kind in kinds for (mod_index,) in txn.unobserved_rows(query, kind, project)), default=0)


def changed_projects(txn: ReadTxn, kinds: Collection[str], after: int) -> set[str]:
    """Return the projects whose resources of the kinds have changed after a log index. NO_PROJECT can be one."""
    if txn.kind_mod_index(*kinds) <= after:
        return set()
    query = "SELECT project FROM resource_sections WHERE kind = ? AND mod_index > ?"
    return {project for kind in kinds for (project,) in txn.unobserved_rows(query, kind, after)}
