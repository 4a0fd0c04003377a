"""The operations that show the usage of quotas, and the rules that apply to a repository."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.names import RepositoryName, Tag
from consensus.model.projects import OptionalProject, project_of, repositories_of
from consensus.model.rules import (
    QUOTA_KIND,
    SETTINGS_KIND,
    TAG_RULE_KIND,
    DefaultQuota,
    TagChange,
    TagRule,
    TagRules,
    attachment_subject,
)
from consensus.state.read.rules import quotas
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import describe_allowed_names
from node.features.lifecycle.rules import queries
from node.management.operation import operation
from node.management.services import Services
from node.registry.rules import DELETED_QUOTA_FACTOR
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, Repository, page_of
from node.schemas.base import Schema
from node.units import format_size


class QuotaQuery(ApiRequest, frozen=True):
    """A request for a page of quotas, or for the quota of one project."""

    after: NameCursor = ""
    limit: Limit = 100
    project: OptionalProject = ""


class QuotaStatus(Schema, frozen=True):
    """The limits and the usage of a project. A limit is null if the project has none.

    Attributes:
        name: The name of the project.
        is_default: Whether the project has no Quota, so that only the default quota and the built-in limits apply.
        size_bytes: The size of all manifests and their blobs, each counted once. `max_bytes` applies to this.
        logical_bytes: The size that they would have if no manifests shared any content.
        saved_bytes: The difference, which deduplication saves.
        used_repositories: The number of repositories that have a manifest, or a blob that waits for one.
        metadata_bytes: The approximate space that the repositories take in every member's database.
        deleted_bytes: The size of the deleted layers and other blobs that garbage collection has not erased yet.
        max_deleted_bytes: The size of those above which new blobs are refused. It is a multiple of `max_bytes`.
    """

    name: str
    is_default: bool
    size_bytes: int
    max_bytes: int | None
    tags: int
    max_tags: int | None
    logical_bytes: int
    saved_bytes: int
    used_repositories: int = 0
    max_repositories: int | None = None
    metadata_bytes: int = 0
    max_metadata_bytes: int | None = None
    deleted_bytes: int = 0
    max_deleted_bytes: int | None = None

    @property
    def reached_limits(self) -> list[str]:
        """The limits that leave no room, each with its usage, such as "tags: 12 of 10"."""
        limits = (
            (self.size_bytes, self.max_bytes, format_size, "images"),
            (self.tags, self.max_tags, str, "tags"),
            (self.used_repositories, self.max_repositories, str, "repositories"),
            (self.metadata_bytes, self.max_metadata_bytes, format_size, "metadata"),
            (self.deleted_bytes, self.max_deleted_bytes or None, format_size, "deleted layers"),
        )
        return [
            f"{subject}: {show(used)} of {show(limit)}"
            for used, limit, show, subject in limits
            if limit is not None and used >= limit
        ]


class RulesQuery(ApiRequest, frozen=True):
    """A request for the rules of a repository, or of one of its tags. Neither needs to exist."""

    repository: Repository
    tag: Annotated[str, Meta(max_length=128)] = ""


class AppliedRule(Schema, frozen=True):
    """A TagRule, a Quota or the default quota.

    Attributes:
        effect: A description for people. A TagRule appears once for its immutable tags, and once for its tag names.
        immutable: Whether the effect is to make tags immutable.
    """

    kind: str
    name: str
    effect: str
    immutable: bool = False


class RepositoryRules(Schema, frozen=True):
    """The rules that apply to a repository or a tag.

    Attributes:
        forbidden: The changes to the tag that the tag rules forbid. It is empty without a tag.
        quota: The limits and the usage of its project, or null if the caller may not pull all of the project.
    """

    rules: tuple[AppliedRule, ...]
    forbidden: tuple[TagChange, ...]
    quota: QuotaStatus | None


@operation("GET", "/quotas", Action.INSPECT, delegated=Action.PULL)
async def list_quotas(services: Services, query: QuotaQuery) -> Page[QuotaStatus]:
    """List the quotas with their usage, sorted by name.

    The list includes each project to which the default quota applies. With `project`, it always includes that project.
    A caller without the permission inspect sees the projects whose repositories it can all pull.
    """

    caller = services.caller
    sees_all = caller.allows(Action.INSPECT)
    if query.project and not sees_all:
        caller.authorize(Action.PULL, repositories_of(query.project))

    projects = [query.project] if query.project else await services.read(_limited_projects)
    later_names = services.in_slices(name for name in projects if name > query.after)
    names = [name async for name in later_names if sees_all or caller.allows(Action.PULL, repositories_of(name))]
    statuses = await services.read(lambda txn: list(quota_statuses(txn, names[: query.limit + 1])))
    return page_of(statuses, query.limit, lambda status: status.name)


def _limited_projects(txn: ReadTxn) -> list[str]:
    """Return the sorted projects that have a Quota, or to which the default quota applies."""
    limits = txn.project_limits()
    projects = set(limits.quotas)
    if limits.settings.default_quota:
        projects.update(queries.counted_projects(txn))
    return sorted(projects)


@operation("GET", "/repositories/{repository}/rules", Action.PULL)
async def get_repository_rules(services: Services, query: RulesQuery) -> RepositoryRules:
    """Show the tag rules and the quota that apply to a repository, or to one of its tags."""
    repository = RepositoryName.parse(query.repository).value
    tag = Tag.parse(query.tag).value if query.tag else ""
    rules = await services.read(ReadTxn.rules)
    changes: tuple[TagChange, ...] = ("create", "move", "delete") if tag else ()
    forbidden = await services.read(
        lambda txn: tuple(change for change in changes if txn.check_tag(repository, tag, change))
    )

    # Without a suffix, the exemption depends on the manifest that is pushed, so the rules are shown.
    is_exempt = bool(attachment_subject(tag)) and "." in tag and not forbidden
    applied = () if is_exempt else tuple(_applied_rules(rules, repository, tag))
    quota = await services.read(partial(_applied_quota, repository))

    project = project_of(repository)
    status = None
    if services.caller.allows(Action.PULL, repositories_of(project)):
        status = await services.read(lambda txn: next(quota_statuses(txn, [project])))
    return RepositoryRules(rules=(*applied, *quota), forbidden=forbidden, quota=status)


def quota_statuses(txn: ReadTxn, projects: Iterable[str]) -> Iterator[QuotaStatus]:
    """Yield the limits and the usage of each project."""
    project_limits = txn.project_limits()
    for name in projects:
        limits = project_limits.of(name)
        usage = txn.inspect(partial(quotas.usage, name=name))
        yield QuotaStatus(
            name=name,
            is_default=not project_limits.has_own_quota(name),
            size_bytes=usage.size_bytes,
            tags=usage.tags,
            used_repositories=usage.repositories,
            metadata_bytes=usage.metadata_bytes,
            deleted_bytes=usage.deleted_bytes,
            max_deleted_bytes=None if limits.max_bytes is None else DELETED_QUOTA_FACTOR * limits.max_bytes,
            logical_bytes=usage.logical_bytes,
            saved_bytes=usage.logical_bytes - usage.size_bytes,
            **limits._asdict(),
        )


def _applied_quota(repository: str, txn: ReadTxn) -> list[AppliedRule]:
    """Describe the Quota or the default quota of a repository's project, if there is one."""
    project = project_of(repository)
    limits = txn.project_limits()
    if quota := limits.quotas.get(project):
        return [AppliedRule(QUOTA_KIND, project, _describe_quota(quota))]
    if default := limits.settings.default_quota:
        return [AppliedRule(SETTINGS_KIND, "default_quota", _describe_quota(default))]
    return []


def _applied_rules(rules: TagRules, repository: str, tag: str) -> Iterator[AppliedRule]:
    """Describe the rules without their repository globs, which can name repositories that the caller may not see."""
    for name, rule in rules.of(repository).items():
        is_protected = rule.protects(tag) if tag else bool(rule.immutable)
        if is_protected:
            yield AppliedRule(TAG_RULE_KIND, name, _describe_immutability(rule), immutable=True)
        if allowed_names := describe_allowed_names(rule):
            yield AppliedRule(TAG_RULE_KIND, name, allowed_names)


def _describe_immutability(rule: TagRule) -> str:
    if rule.allow_move:
        verbs = "deleting"
    elif rule.allow_delete:
        verbs = "moving"
    else:
        verbs = "moving and deleting"
    exceptions = f" except {', '.join(rule.except_tags)}" if rule.except_tags else ""
    return f"forbids {verbs} {', '.join(rule.immutable)}{exceptions}"


def _describe_quota(quota: DefaultQuota) -> str:
    limits = []
    if quota.max_bytes is not None:
        limits.append(format_size(quota.max_bytes))
    if quota.max_tags is not None:
        limits.append(f"{quota.max_tags} tags")
    if quota.max_repositories is not None:
        limits.append(f"{quota.max_repositories} repositories")
    if quota.max_metadata_bytes is not None:
        limits.append(f"{format_size(quota.max_metadata_bytes)} of metadata")
    return f"allows {' and '.join(limits)}" if limits else "has no limit"
