"""Resource kinds. A kind is a typed spec, from which its validation, OpenAPI schema and reference page derive."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, Protocol

import msgspec
from msgspec import Meta

from consensus.model.merges import CREDENTIALS_FIELD
from consensus.model.resource_index import StoredResource
from consensus.model.spec import ResourceSpec
from consensus.state.commands.resources import ResourceWrite
from consensus.state.read.internal_kinds import InternalKind
from consensus.state.read.resources import get_resource
from consensus.state.read.rows import ResourceRows
from consensus.state.read.view import ReadTxn
from consensus.version import INITIAL_CLUSTER_VERSION
from node.config.unit_fields import allow_units, format_spec, spec_field_name
from node.units import format_duration

if TYPE_CHECKING:
    from node.access import Caller
    from node.cluster.client import ClusterClient
    from node.cluster.this_member import ThisMember
    from node.config.schema import Config
    from node.resources.plan import Key, SideEffects, Wanted
    from node.schemas.resources import ResourceChange, StateSource

SINGLETON_NAME = "default"
HIDDEN_FIELD = CREDENTIALS_FIELD  # A field of a stored spec that no document can read, and that `apply` preserves.
ORIGIN_FIELD = "origin"  # A document with this field in its spec replaces only a resource that has the same value.

MAX_SPEC_BYTES = 64 * 1024
MAX_SECRET_CHARACTERS = 16_384

Secret = Annotated[str, Meta(max_length=MAX_SECRET_CHARACTERS, extra_json_schema={"writeOnly": True})]
"""The type of a spec field that is encrypted in the log and never returned. It must be top-level and default to ""."""


class KindGroup(StrEnum):
    """The headings under which the console and `meridian explain` list the kinds, in order."""

    REPLICATION = "Replication"
    LIFECYCLE = "Tags and storage"
    SECURITY = "Image security"
    ACCESS = "People and access"
    INTEGRATIONS = "Integrations"
    CLUSTER = "Cluster"
    OTHER = "Other"


GROUP_PURPOSES = {
    KindGroup.REPLICATION: "Choose which regions store images, and how fast they get there.",
    KindGroup.LIFECYCLE: "Protect releases, remove old images and limit storage.",
    KindGroup.SECURITY: "Scan images, and block those that are unsigned or vulnerable.",
    KindGroup.ACCESS: "Decide who can log in, and what they can do.",
    KindGroup.INTEGRATIONS: "Connect other registries, and send events to other systems.",
    KindGroup.CLUSTER: "Set defaults, and control backups, history and upgrades.",
}


def schema_of(struct_type: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the JSON Schema of a Struct, with its fields at the top level and nested types under `$defs`."""
    definitions = msgspec.json.schema(struct_type)["$defs"]
    for definition in definitions.values():
        for field_schema in definition.get("properties", {}).values():
            if "x-order" in field_schema:  # msgspec sorts the values of an enumeration alphabetically.
                field_schema["enum"].sort(key=field_schema["x-order"].index)

    schema: dict[str, Any] = definitions.pop(struct_type.__name__)
    return {**schema, "$defs": definitions} if definitions else schema


def secret_fields_of(schema: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names of the fields of type `Secret` in the JSON Schema of a spec."""
    return tuple(name for name, field_schema in schema["properties"].items() if field_schema.get("writeOnly"))


class InvalidField(ValueError):
    """A `review` function refuses a change because of one field of the spec."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(message)
        self.field = field


@dataclass(frozen=True, slots=True)
class Review:
    """A proposed change, to which a kind's `review` function adds warnings and notes.

    `before` and `after` hold all resources of the kind's `related` kinds that are cluster-wide or belong to a project
    that the change touches, under their qualified names and with their secret fields encrypted. The change is committed
    only if none of those resources has changed in the meantime. `is_delegated` is true if the caller lacks the
    permission manage. Errors, warnings and notes must then describe nothing outside the caller's project. `wanted` has
    the documents of the request, whose secrets are in plain text.
    """

    before: ResourceRows
    after: ResourceRows
    dry_run: bool
    this_member: ThisMember
    cluster: ClusterClient
    config: Config
    wanted: Mapping[Key, Wanted]
    warnings: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    is_delegated: bool = False

    def warn_if_short(self, resource: str, attribute: str, seconds: int | None) -> None:
        """Warn about a duration that is normally days long, if it is under an hour. People mistake `6m` for months."""
        if seconds and seconds < 3600:
            self.warnings.append(
                f"{spec_field_name(attribute)} of {resource} is only {format_duration(seconds)}, which looks like a "
                "mistake; for days, write a value such as 30d"
            )


@dataclass(frozen=True, slots=True)
class AccountWrite:
    """The put of an account. `before` and `after` are stored specs with the same HIDDEN_FIELD. `before` can be None."""

    caller: Caller
    name: str
    before: dict[str, Any] | None
    after: dict[str, Any]
    dry_run: bool


@dataclass(frozen=True, slots=True)
class Reference:
    """A resource that a field of a document needs.

    `problem` is the error if it is missing. `is_new` is false if the stored document has the same reference, which may
    then stay although the resource is missing.
    """

    key: Key
    field: str
    problem: str
    is_new: bool


class ProblemSearch(Protocol):
    """A function that describes the current problems of a project, or of all projects for None."""

    def __call__(self, txn: ReadTxn, project: str | None) -> list[str]:
        """Return one sentence for each problem."""


class DeletionEffects(Protocol):
    """A function that describes what the deletion of some resources ends besides them."""

    def __call__(self, txn: ReadTxn, deleted: list[Key], caller: Caller) -> list[str]:
        """Return one sentence for each effect that the caller may see."""


type OnChange = Callable[[ReadTxn, Collection[ResourceWrite], Caller], SideEffects]


@dataclass(frozen=True)
class ResourceKind[S: ResourceSpec]:
    """A kind of resource.

    Attributes:
        name: The name in documents, in CamelCase.
        spec_type: The type of the spec. Its docstring describes the kind.
        since: The lowest cluster version that allows the kind.
        singleton: Whether the kind has at most one resource, whose name is "default". Each of its fields needs a
            default. It is never pruned, and only `null` resets a field (see `node.resources.singletons`).
        max_count: The maximum number of cluster-wide resources of this kind.
        max_spec_bytes: The maximum size of a spec as JSON.
        max_per_project: The maximum number in each project. With 0, a resource cannot belong to a project.
        selects_repositories: Whether the field `repositories`, if there is one, says what the resource acts on. In a
            project, it then must be within the project, and defaults to all of it.
        secret_scope: The fields that determine where the secrets are sent, such as a URL. A document that changes one
            of them must supply the secrets again.
        review: A function that checks a change against other resources. It raises ValueError to reject the change.
            Kinds that share a function are reviewed together.
        related: The kinds that `review` needs to see, usually including this one.
        affects_projects: Whether a cluster-wide resource can contradict those of projects, so `review` needs them all.
        is_independent: Whether resources of this kind cannot contradict each other. An administrator's change then does
            not start again if another one changes, so nobody can delay a revocation.
        is_account: Whether deleting or disabling a resource revokes access (see `node.resources.revocations`).
        has_caseless_names: Whether a new name is refused if it differs from another only in case.
        is_reviewed_per_project: Whether `review` can check a project's resources without the cluster-wide ones of this
            kind, so that a change in a project does not read them all.
        on_delete: A function of the keys of deleted resources. It returns the writes to other resources that accompany
            the deletion. They are not authorized. Kinds that share a function are passed to it together.
        describe_deletion: A function that reports such writes, as warnings of the change and of its dry run.
        on_change: A function of all writes of a change that writes this kind. Its side effects
            accompany the change as those of `on_delete` do.
        authorize: A function that sees all changes of a request by a caller without the permission manage, if the
            request writes this kind. It raises Forbidden to reject them.
        references: A function that returns the resources that a put names, and that must exist after the change.
        set_credentials: A function that returns the spec to store for a put, with the new value of HIDDEN_FIELD.
        find_problems: A search that runs before and after a change. The new problems become the change's warnings.
        field_hints: The advice for each unknown field that users are likely to write, such as one of a similar kind.
        state: The operation that reports the states of the resources, if they have any.
        title: The name for people, in the singular. By default it is `name` in separate words.
        group: The heading under which the console lists the kind.
        main_fields: The fields that most people need, by their names in documents. The console's form shows these and
            the required ones, and folds the rest. Without any, it folds nothing.
    """

    name: str
    spec_type: type[S]
    since: int = INITIAL_CLUSTER_VERSION
    singleton: bool = False
    max_count: int = 10_000
    max_spec_bytes: int = MAX_SPEC_BYTES
    secret_scope: tuple[str, ...] = ("url",)
    review: Callable[[Review], Awaitable[None]] | None = None
    related: tuple[str, ...] = ()
    max_per_project: int = 0
    selects_repositories: bool = True
    affects_projects: bool = False
    is_independent: bool = False
    is_account: bool = False
    has_caseless_names: bool = False
    is_reviewed_per_project: bool = False
    on_delete: Callable[[ReadTxn, list[Key]], list[ResourceWrite]] | None = None
    describe_deletion: DeletionEffects | None = None
    on_change: OnChange | None = None
    authorize: Callable[[Caller, list[ResourceChange]], None] | None = None
    references: Callable[[Caller, ResourceChange], list[Reference]] | None = None
    set_credentials: Callable[[AccountWrite], dict[str, Any]] | None = None
    find_problems: ProblemSearch | None = None
    field_hints: Mapping[str, str] = field(default_factory=dict, hash=False)
    state: StateSource | None = None
    title: str = ""
    group: KindGroup = KindGroup.OTHER
    main_fields: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if repr(self.schema).count("'writeOnly': True") != len(self.secret_fields):
            raise TypeError(f"a secret of {self.name} would not be encrypted: declare it as a top-level `Secret` field")
        if unknown := set(self.main_fields).difference(self.schema["properties"]):
            raise TypeError(f"main_fields of {self.name} names the unknown field {min(unknown)}")

    @cached_property
    def schema(self) -> dict[str, Any]:
        """The JSON Schema of the spec in a document, where durations and sizes have units."""
        schema = schema_of(self.spec_type)
        for struct_schema in (schema, *schema.get("$defs", {}).values()):
            allow_units(struct_schema)
        return schema

    @cached_property
    def secret_fields(self) -> tuple[str, ...]:
        """The names of the fields of type `Secret`."""
        return secret_fields_of(self.schema)

    @cached_property
    def has_selector(self) -> bool:
        """Whether the spec has a field `repositories` that says what the resource acts on."""
        return self.selects_repositories and "repositories" in self.schema["properties"]

    @cached_property
    def glob_fields(self) -> tuple[str, ...]:
        """The names of the fields that are lists of globs."""
        properties = self.schema["properties"]
        return tuple(name for name in properties if properties[name].get("items", {}).get("format") == "glob")

    def get(self, txn: ReadTxn, name: str = SINGLETON_NAME) -> S | None:
        """Return the spec of a resource, without its secrets, or None if the resource does not exist."""
        stored = get_resource(txn, self.name, name)
        return msgspec.convert(self.without_secrets(stored.spec), self.spec_type) if stored else None

    def with_credentials(
        self, caller: Caller, name: str, stored: StoredResource | None, spec: bytes, *, dry_run: bool
    ) -> bytes:
        """Return the spec to store for a put, after `set_credentials` has updated its hidden field."""
        if self.set_credentials is None:
            return spec
        before = msgspec.json.decode(stored.spec) if stored else None
        after = msgspec.json.decode(spec)
        updated = self.set_credentials(AccountWrite(caller, name, before, after, dry_run))
        return spec if updated == after else msgspec.json.encode(updated)

    def secret_purpose(self, name: str, field_name: str) -> str:
        """Return the purpose to which the encryption of a resource's secret field is bound."""
        return f"{self.name}/{name}/{field_name}"

    def without_secrets(self, spec: bytes) -> dict[str, Any]:
        """Decode a stored spec and leave out its secret and hidden fields."""
        omitted = (*self.secret_fields, HIDDEN_FIELD)
        return {name: value for name, value in msgspec.json.decode(spec).items() if name not in omitted}

    def document_spec(self, spec: bytes) -> dict[str, Any]:
        """Return a stored spec as a document shows it: without its secrets, and with units."""
        return format_spec(self.without_secrets(spec), self.spec_type)

    def value_of(self, field_name: str, spec: dict[str, Any]) -> Any:
        """Return a top-level field of a decoded spec, or else its default, or else None."""
        default = self.schema["properties"].get(field_name, {}).get("default")
        return spec.get(field_name, list(default) if isinstance(default, tuple) else default)

    def effective_spec(self, spec: dict[str, Any]) -> dict[str, Any]:
        """Return a valid spec with the default of every omitted field at any depth, and without its secret fields."""
        typed_spec = msgspec.convert(spec, self.spec_type)
        fields = format_spec(_with_defaults(typed_spec), self.spec_type)
        return {name: value for name, value in fields.items() if name not in self.secret_fields}


def _with_defaults(value: object) -> Any:
    if isinstance(value, msgspec.Struct):
        values = map(_with_defaults, msgspec.structs.astuple(value))
        fields = zip(value.__struct_encode_fields__, values, strict=True)
        return {name: field for name, field in fields if field is not msgspec.UNSET}
    if isinstance(value, tuple | list):
        return [_with_defaults(item) for item in value]
    return value if value is msgspec.UNSET else msgspec.to_builtins(value)


@dataclass(frozen=True, slots=True)
class KindCatalog:
    """The kinds of all features. Raises ValueError if two have the same name, because they share one table."""

    public: tuple[ResourceKind[Any], ...]
    internal: tuple[InternalKind[Any], ...]

    def __post_init__(self) -> None:
        names = [kind.name for kind in self.public] + [kind.name for kind in self.internal]
        for name in names:
            if names.count(name) > 1:
                raise ValueError(f"the resource kind {name} is declared more than once")

    @property
    def restored_names(self) -> list[str]:
        """The names of the kinds whose resources a restore keeps."""
        return [kind.name for kind in self.public] + [kind.name for kind in self.internal if kind.is_restored]
