"""The resources that a conversion has produced so far, and its remarks about settings that it left out or changed."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Collection, Sequence
from datetime import datetime
from itertools import count
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from consensus.model.projects import qualified_name
from consensus.version import MAX_CLUSTER_VERSION, SAFE_DEFAULTS_VERSION
from node.auth.kinds import PROJECT, ROBOT, ROLE_BINDING, USER
from node.client.output import printable
from node.config.unit_fields import format_spec
from node.errors import InvalidRequest
from node.resources.kinds import MAX_SPEC_BYTES, ORIGIN_FIELD, KindCatalog
from node.resources.validation import validate
from node.schemas.resources import ResourceDocument

MAX_OWNER_LENGTH = 63
MAX_NAME_LENGTH = 63
HASH_LENGTH = 12
MAX_STEM_LENGTH = MAX_NAME_LENGTH - HASH_LENGTH - 1
MAX_DESCRIPTION_LENGTH = 1000
MEMBERS_FIELD = "imported_members"  # Of a project.

_RESTRICTIONS = ("disabled", "repositories", "allowed_networks", "effect")
_HASH_SUFFIX = re.compile(rf"-[0-9a-f]{{{HASH_LENGTH}}}$")


class Remark(msgspec.Struct, frozen=True, order=True):
    """A line of the report about a setting or an image. `project` is "" for a setting of the installation."""

    project: str
    subject: str
    text: str

    def __str__(self) -> str:
        parts = (self.project, self.subject, self.text)
        return printable(": ".join(filter(None, parts)))


class Unconvertible(Exception):
    """A setting cannot be converted. The message is the reason."""


class WasDeleted(Unconvertible):
    """Someone has deleted the resource in Meridian, so the import leaves it out."""


class DeletedResource(NamedTuple):
    """A resource of the import that has been deleted. `reference` is KIND/NAME or KIND/PROJECT/NAME."""

    reference: str
    origin: str | None


class _Key(NamedTuple):
    kind: str
    project: str
    name: str


def owner_for(url: str) -> str:
    """Return the owner of the resources from one Harbor, by which a later import recognizes them."""
    owner = re.sub("[^a-z0-9.-]", "-", f"harbor-{urlsplit(url).netloc.lower()}")
    if len(owner) <= MAX_OWNER_LENGTH:
        return owner
    suffix = hashlib.sha256(owner.encode()).hexdigest()[:HASH_LENGTH]
    return owner[: MAX_OWNER_LENGTH - len(suffix)] + suffix


def valid_name(wanted: str) -> str:
    """Return `wanted` with hyphens in place of the characters that the name of a resource cannot have."""
    return re.sub("[^A-Za-z0-9._-]+", "-", wanted).strip("._-")[:MAX_NAME_LENGTH] or "harbor"


class Draft:
    """The result of a conversion. It never uses the name of a resource that does not have its `owner`.

    `existing` has all of Meridian's resources. Harbor can give the name of a deleted project, user or robot to a new
    one, so the `origin` of such a resource has its id in Harbor. The draft does not have the `deleted` resources again.
    With `overwrite`, Harbor's members replace the changes that were made to them in Meridian.

    Attributes:
        kinds: The kinds against which each resource is validated, so that one bad setting does not spoil a project.
        imported, foreign: The existing resources that have the owner, and the others.
        decisions: The remarks on which the administrator has to act.
        notes: The other remarks.
    """

    def __init__(
        self,
        catalog: KindCatalog,
        existing: Sequence[ResourceDocument],
        owner: str,
        deleted: Collection[DeletedResource] = (),
        *,
        overwrite: bool = False,
        cluster_version: int = MAX_CLUSTER_VERSION,
    ) -> None:
        self.kinds = {kind.name: kind for kind in catalog.public}
        self.owner = owner
        self.overwrite = overwrite
        self._deleted = deleted
        self._cluster_version = cluster_version
        self.documents: list[ResourceDocument] = []
        self.decisions = set[Remark]()
        self.notes = set[Remark]()
        self.imported = [document for document in existing if document.owner == owner]
        self.foreign = [document for document in existing if document.owner != owner]
        self._imported = {_key_of(document): document for document in self.imported}
        self._taken = set(map(_key_of, self.foreign))
        self._counts = Counter((document.kind, document.project) for document in self.foreign)

        self._names_by_origin = {}
        for key, document in self._imported.items():
            self._names_by_origin[key.kind, key.project, document.spec.get(ORIGIN_FIELD)] = key.name

        self._foreign_subjects = set[str]()
        for document in self.foreign:
            if document.kind in ("RoleBinding", "Group"):
                self._foreign_subjects.update(document.spec.get("subjects") or document.spec.get("members") or ())

    def note(self, project: str, subject: str, text: object) -> None:
        """Record a difference from Harbor that needs no action."""
        self.notes.add(Remark(project, subject, str(text)))

    def ask(self, project: str, subject: str, text: object) -> None:
        """Record something that needs a decision."""
        self.decisions.add(Remark(project, subject, str(text)))

    def stored(self, kind: str, name: str, project: str = "") -> ResourceDocument | None:
        """Return a resource from an earlier run."""
        return self._imported.get(_Key(kind, project, name))

    def projects_with(self, kind: str) -> set[str]:
        """Return the projects that have a resource of a kind from an earlier run."""
        return {document.project for document in self.imported if document.kind == kind}

    def origin(self, harbor_id: int) -> str:
        """Return the text that identifies one of Harbor's projects, users or robots."""
        return f"{self.owner}/{harbor_id}"

    def earlier_name(self, kind: str, harbor_id: int, project: str = "") -> str | None:
        """Return the name that an earlier run has given to one of Harbor's projects, users or robots."""
        return self._names_by_origin.get((kind, project, self.origin(harbor_id)))

    def belongs_to_another(self, kind: str, name: str, harbor_id: int, project: str = "") -> bool:
        """Return whether an earlier run has used the name for an object with another id, or with an unknown one."""
        stored = self.stored(kind, name, project)
        return stored is not None and stored.spec.get(ORIGIN_FIELD) != self.origin(harbor_id)

    def is_taken(self, kind: str, name: str, project: str = "") -> bool:
        """Return whether a name is in use. That of a missing account is, if a role binding or a group has it."""
        if _Key(kind, project, name) in self._taken:
            return True
        is_named = f"{kind.lower()}:{qualified_name(project, name)}" in self._foreign_subjects
        return is_named and not self.stored(kind, name, project)

    def free_name(self, kind: str, wanted: str, project: str = "", harbor_id: int | None = None) -> str:
        """Return a valid and unused name that resembles `wanted`, and that no other `wanted` can get in any run.

        Keys and passwords belong to a name, so a name must never pass from one of Harbor's objects to another.
        """

        def is_free(name: str) -> bool:
            is_inherited = harbor_id is not None and self.belongs_to_another(kind, name, harbor_id, project)
            return not is_inherited and not self.is_taken(kind, name, project)

        earlier = None if harbor_id is None else self.earlier_name(kind, harbor_id, project)
        if earlier and is_free(earlier):
            return earlier

        stem = valid_name(wanted)
        hashed_names = (_hashed_name(stem, wanted, number) for number in count(1))
        hashed = next(name for name in hashed_names if is_free(name))

        is_usable = stem == wanted and not _HASH_SUFFIX.search(wanted) and is_free(wanted)
        was_renamed = self.stored(kind, hashed, project) and not self.stored(kind, wanted, project)
        return wanted if is_usable and not was_renamed else hashed

    def add(
        self, kind: str, name: str, spec: dict[str, Any], project: str = "", *, harbor_id: int | None = None
    ) -> str:
        """Add a resource under a free name, and return that. Raises Unconvertible if Meridian would refuse it."""
        if kind not in self.kinds:
            raise Unconvertible(f"this build of Meridian does not have the kind {kind}")

        is_identity = kind in (PROJECT.name, USER.name)  # Another name would mean something else.
        name = name if is_identity else self.free_name(kind, name, project, harbor_id)
        limit = self.kinds[kind].max_per_project if project else self.kinds[kind].max_count
        if self._counts[kind, project] >= limit:
            raise Unconvertible(f"this would exceed the limit of {limit} resources of the kind {kind}")

        if harbor_id is not None:
            description = spec.get("description", "")[:MAX_DESCRIPTION_LENGTH]
            spec = spec | {"description": description, ORIGIN_FIELD: self.origin(harbor_id)}
        deletion = DeletedResource(f"{kind}/{qualified_name(project, name)}", spec.get(ORIGIN_FIELD))
        if deletion in self._deleted and not self.stored(kind, name, project):
            raise WasDeleted(f"{deletion.reference} was deleted in Meridian, and only --overwrite creates it again")
        if kind in (USER.name, ROBOT.name) or (kind == ROLE_BINDING.name and not self.overwrite):
            spec = self._with_restrictions(_Key(kind, project, name), spec)

        fields = {"kind": kind, "name": name, "project": project, "owner": self.owner}
        try:
            document = msgspec.convert(fields | {"spec": msgspec.to_builtins(spec)}, ResourceDocument)
            stored_spec = validate(document, self.kinds, MAX_CLUSTER_VERSION)
        except msgspec.ValidationError:
            raise Unconvertible(f"the name is not valid for a {kind} in Meridian") from None
        except InvalidRequest as error:
            problem = error.problems[0]
            raise Unconvertible(f"the {kind} would be invalid: {problem.field}: {problem.message}") from None

        typed_spec = msgspec.convert(stored_spec, self.kinds[kind].spec_type)
        without_defaults = msgspec.json.decode(msgspec.json.encode(typed_spec))
        valid_spec = format_spec(without_defaults, self.kinds[kind].spec_type)
        self.documents.append(msgspec.structs.replace(document, spec=valid_spec))
        self._taken.add(_key_of(document))
        self._counts[kind, project] += 1
        return name

    def _with_restrictions(self, key: _Key, spec: dict[str, Any]) -> dict[str, Any]:
        """Keep the restrictions that an account or a role binding has got in Meridian."""
        current = self._imported[key].spec if key in self._imported else {}
        account = f"{key.kind.lower()} {qualified_name(key.project, key.name)}"
        expires = datetime.fromisoformat(current["expires"]) if current.get("expires") else None
        expires_earlier = expires is not None and ("expires" not in spec or expires < spec["expires"])
        if expires_earlier and not self.overwrite:
            spec = spec | {"expires": expires}
            self.note("", account, "it expires earlier in Meridian than in Harbor. Only --overwrite extends it")
        if current.get("disabled") and not spec.get("disabled"):
            self.note("", account, "it is disabled in Meridian, and stays so until you enable it there")
        return spec | {name: current[name] for name in _RESTRICTIONS if current.get(name)}

    def record_members(self, project: str, subjects_by_role: dict[str, list[str]]) -> None:
        """Set MEMBERS_FIELD in a project that has been added, or clear it if the cluster cannot store the value."""
        for position, document in enumerate(self.documents):
            if (document.kind, document.name) != (PROJECT.name, project):
                continue
            spec = document.spec | {MEMBERS_FIELD: subjects_by_role}
            if self._cluster_version < SAFE_DEFAULTS_VERSION or len(msgspec.json.encode(spec)) > MAX_SPEC_BYTES:
                del spec[MEMBERS_FIELD]
            self.documents[position] = msgspec.structs.replace(document, spec=spec)

    def add_all(self, kind: str, specs: Sequence[tuple[str, dict[str, Any]]], project: str) -> None:
        """Add named resources that are correct only together. If one raises Unconvertible, none is added."""
        start = len(self.documents)
        try:
            for name, spec in specs:
                self.add(kind, name, spec, project)
        except Unconvertible:
            self._taken -= set(map(_key_of, self.documents[start:]))
            self._counts[kind, project] -= len(self.documents) - start
            del self.documents[start:]
            raise

    def left_over(self) -> list[ResourceDocument]:
        """Return the resources from earlier runs that this conversion has not produced."""
        return [document for key, document in self._imported.items() if key not in self._taken]


def _hashed_name(stem: str, wanted: str, number: int) -> str:
    suffix = hashlib.sha256(f"{number}:{wanted}".encode()).hexdigest()[:HASH_LENGTH]
    return f"{stem[:MAX_STEM_LENGTH]}-{suffix}"


def _key_of(document: ResourceDocument) -> _Key:
    return _Key(document.kind, document.project, document.name)
