"""Resources and changes to them, as the management API sends and receives them."""

from __future__ import annotations

from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from consensus.model.globs import END
from consensus.model.projects import OptionalProject, qualified_name
from consensus.model.spec import ResourceName
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.impact import Impact

MAX_DOCUMENTS = 10_000
# The owner of the projects, accounts and role bindings that commands and forms create. Pruning leaves them alone.
MANUAL_OWNER = "manual"
BLOCK_POLICY_NAME = "image-blocks"  # The policy that `meridian image block` writes, in the cluster or in a project.
BLOCK_POLICY = ("AdmissionPolicy", BLOCK_POLICY_NAME)

KindName = Annotated[str, Meta(min_length=1, max_length=63, description="The kind of resource.")]
Version = Annotated[int, Meta(ge=0, lt=1 << 62)]
Owner = Annotated[str, Meta(max_length=63, pattern=f"^[A-Za-z0-9._-]*{END}")]


class ProjectRequest(ApiRequest, frozen=True, kw_only=True):
    """A request about a resource that can belong to a project."""

    project: Annotated[OptionalProject, Meta(description="The project to which the resource belongs, if any.")] = ""


class ResourceDocument(ApiRequest, frozen=True):
    """One resource. Secret fields of the spec are never returned.

    Attributes:
        version: The log index of the last change. In a request it is a condition: the resource must have this version,
            or must not exist if it is 0.
        owner: The team or pipeline that manages the resource. It limits what pruning deletes.
        updated: The time of the last change. It is ignored in a request.
        updated_by: The actor of the last change. It is ignored in a request.
        project: The project to which the resource belongs. Without one, the resource is cluster-wide.
        read_only: Whether this is the part of a cluster-wide rule that concerns some projects. It cannot be applied.
        state: The state that `meridian get` adds for some kinds. It is ignored in a request.
    """

    kind: KindName
    name: ResourceName
    spec: dict[str, Any]
    version: Version | None = None
    owner: Owner = ""
    updated: str = ""
    updated_by: str = ""
    project: OptionalProject = ""
    read_only: bool = False
    state: dict[str, Any] | None = None

    @property
    def holds_blocks(self) -> bool:
        """Whether this is the policy of `meridian image block`. Files in Git would lift later blocks."""
        return (self.kind, self.name) == BLOCK_POLICY

    @property
    def qualified_name(self) -> str:
        """The name under which the resource is stored."""
        return qualified_name(self.project, self.name)


class StateSource(Schema, frozen=True):
    """The GET operation that reports the states of a kind's resources, which `meridian get` shows next to the specs.

    Its response can have `items`, each with the `name` and any `project` of a resource, the cursor `next`, and
    `warnings` for people. `meridian doctor` reports each item that has an `error`, unless its `state` is "paused".

    Attributes:
        path: The path below /api/v1/, such as "webhooks".
        takes_project: Whether the operation has the parameter `project`. Otherwise it is not called for a project.
        items_field: The field of the response that has the items.
    """

    path: str
    takes_project: bool = False
    items_field: str = "items"


class ApplyRequest(ApiRequest, frozen=True):
    """A request to create or replace resources, all together or not at all.

    Attributes:
        owner: The owner of the resources that do not name one.
        prune: Whether to delete the resources that have the owner `owner` and are not in the request. It needs
            `owner` or `project`.
        dry_run: Whether to only report the changes.
        project: The project of the resources that do not name one. Nothing outside it is changed or pruned.
    """

    resources: Annotated[tuple[ResourceDocument, ...], Meta(max_length=MAX_DOCUMENTS)]
    owner: Owner = ""
    prune: bool = False
    dry_run: bool = False
    project: OptionalProject = ""


class ResourceChange(Schema, frozen=True):
    """The effect of a request on one resource.

    Attributes:
        before: The resource before the change, or null if it did not exist.
        after: The resource after the change, or null if it is deleted. In a dry run a changed resource has no version.
        changed_secrets: The names of the secret fields whose values change.
        project: The project to which the resource belongs, or "".
        effective_spec: The spec of `after` with all defaults, and without secrets. Only a dry run has it.
    """

    kind: str
    name: str
    action: Literal["created", "updated", "deleted", "unchanged"]
    before: ResourceDocument | None
    after: ResourceDocument | None
    changed_secrets: tuple[str, ...] = ()
    project: str = ""
    effective_spec: dict[str, Any] | None = None

    def effective_yaml(self) -> str:
        """Return `effective_spec` as YAML, without the fields that are null or an empty string."""
        fields = {name: value for name, value in (self.effective_spec or {}).items() if value not in (None, "")}
        return msgspec.yaml.encode(fields).decode()


class ApplyResult(Schema, frozen=True):
    """The changes that a request made, or would make if it is a dry run.

    Attributes:
        warnings: Consequences that may not be intended, such as images that can no longer be pulled.
        notes: Other consequences, such as the bytes that each member would fetch. Only a dry run has them.
        impact: The effect on existing images. Only a dry run has it.
    """

    dry_run: bool
    changes: tuple[ResourceChange, ...]
    warnings: tuple[str, ...]
    notes: tuple[str, ...]
    impact: Impact | None = None
