"""The plan of one change to resources: what it read, what it writes, and what must not change until it is committed.

A change reads only the cluster-wide resources and those of the projects that it touches. Its cost therefore does not
grow with the number of projects, and one project's changes do not make another's start again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from consensus.model.merges import ResourceMerge
from consensus.model.projects import project_of_resource, qualified_name
from consensus.model.resource_index import StoredResource
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.resources import Section, list_section, section_mod_index
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from node.errors import Problem
from node.schemas.resources import ResourceChange, ResourceDocument


class Key(NamedTuple):
    """The kind and the qualified name of a resource."""

    kind: str
    name: str

    @classmethod
    def of(cls, document: ResourceDocument) -> Key:
        """Return the key under which a document is stored."""
        return cls(document.kind, qualified_name(document.project, document.name))

    @property
    def project(self) -> str:
        """The project that the resource belongs to or defines."""
        return project_of_resource(self.kind, self.name)

    @property
    def section(self) -> Section:
        """The resources of the same kind and project."""
        return Section(self.kind, self.project)


@dataclass(frozen=True, slots=True)
class Wanted:
    """The requested state of one resource. `spec` is None for a deletion, and `path` locates it in the request."""

    document: ResourceDocument
    spec: dict[str, Any] | None
    path: str

    def problem(self, message: str, field_path: str) -> Problem:
        """Return a problem with a field of the document."""
        kind, name = Key.of(self.document)
        return Problem(f"{kind} {name}: {message}", f"{self.path}{field_path}".rstrip("."))


@dataclass(frozen=True, slots=True)
class Pruning:
    """The resources to delete unless the request has them.

    It has an owner, a project or both. Without a project, the owner's resources are pruned everywhere. `lacks_owner`
    means that the request seems to have omitted the owner by mistake, so it must fail rather than prune anything.
    """

    owner: str
    project: str
    lacks_owner: bool

    def selects(self, project: str, owner: str) -> bool:
        """Return whether a resource with this project and owner is pruned."""
        return owner == self.owner and self.project in ("", project)


@dataclass(frozen=True, slots=True)
class Approval:
    """The conditions under which some writes are allowed, and the warnings about them.

    Attributes:
        unchanged: Entries for `WriteResources.unchanged`.
        pinned: Writes that change nothing, and make the command fail if their resources have other versions.
    """

    unchanged: dict[str, int] = field(default_factory=dict)
    pinned: tuple[ResourceWrite, ...] = ()
    warnings: tuple[str, ...] = ()


class SideEffects(NamedTuple):
    """The effects of a change on other resources. `find_writes` returns the writes that remain to be made."""

    warnings: list[str]
    find_writes: Callable[[ReadTxn], list[ResourceWrite]]


@dataclass(slots=True)
class Plan:
    """The resources that were read, the mod indexes of their sections, and the changes to make.

    `relied_on` has the sections that must be unchanged when the writes are committed. `revocations` has the merges
    of the writes that disable or delete accounts.
    """

    current: dict[Key, StoredResource]
    mod_indexes: dict[Section, int]
    changes: list[ResourceChange] = field(default_factory=list)
    writes: dict[Key, ResourceWrite] = field(default_factory=dict)
    relied_on: set[Section] = field(default_factory=set)
    revocations: dict[Key, ResourceMerge] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    approval: Approval = field(default_factory=Approval)
    side_effects: list[SideEffects] = field(default_factory=list)

    @property
    def deleted(self) -> list[Key]:
        """The resources that the change deletes."""
        return [key for key, write in self.writes.items() if write.spec is None]

    def specs_after(self) -> dict[Key, bytes]:
        """Return the specs of the resources that were read, as they will be after the change."""
        specs: dict[Key, bytes | None] = {key: stored.spec for key, stored in self.current.items()}
        specs |= {key: write.spec for key, write in self.writes.items()}
        return {key: spec for key, spec in specs.items() if spec is not None}

    def rows(self, kinds: Collection[str], *, changed: bool) -> ResourceRows:
        """Return the resources of some kinds, before or after the change."""
        specs = self.specs_after() if changed else {key: stored.spec for key, stored in self.current.items()}
        return [(kind, name, spec) for (kind, name), spec in specs.items() if kind in kinds]

    def merges(self) -> tuple[ResourceMerge, ...]:
        """Return the field `merges` of `WriteResources`."""
        return tuple(self.revocations.values())

    def preconditions(self) -> dict[str, int]:
        """Return the field `unchanged` of `WriteResources`."""
        return self.approval.unchanged | {section.label: self.mod_indexes[section] for section in self.relied_on}


def read_plan(sections: Iterable[Section], txn: ReadTxn) -> Plan:
    """Read some sections, and return a plan without changes."""
    plan = Plan({}, {})
    for section in sections:
        plan.mod_indexes[section] = section_mod_index(txn, section)
        for stored in list_section(txn, section):
            plan.current[Key(stored.kind, stored.name)] = stored
    return plan
