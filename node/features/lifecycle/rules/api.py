"""The operations that show the usage of quotas, and the rules that apply to a repository."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model import globs
from consensus.model.names import RepositoryName, Tag
from consensus.model.project_limits import QuotaLimits, is_project_quota, limits_of_quota
from consensus.model.projects import OptionalProject, project_of, repositories_of
from consensus.model.rules import (
    QUOTA_KIND,
    SETTINGS_KIND,
    TAG_RULE_KIND,
    Quota,
    Rules,
    TagChange,
    TagRule,
    attachment_subject,
)
from consensus.state.read.rules import quotas
from consensus.state.read.view import ReadTxn
from node.access import Action
from node.errors import describe_allowed_names
from node.features.lifecycle.rules import queries
from node.management.operation import operation
from node.management.services import Services
from node.registry.rules import DELETED_QUOTA_FACTOR, limit_source
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, Repository, page_of
from node.schemas.base import Schema
from node.units import format_size


class QuotaQuery(ApiRequest, frozen=True):
    """A request for a page of quotas, or of those that concern one project."""

    after: NameCursor = ""
    limit: Limit = 100
    project: OptionalProject = ""


class QuotaStatus(Schema, frozen=True):
    """A quota and its usage. A limit is null if the quota has none.

    Attributes:
        name: The name of a Quota, or `PROJECT/**` for the default quota and the built-in limits of a project.
        size_bytes: The size of all manifests and their blobs, each counted once. `max_bytes` applies to this.
        logical_bytes: The size that they would have if no manifests shared any content.
        saved_bytes: The difference, which deduplication saves.
        used_repositories: The number of repositories that have a manifest, or a blob that waits for one.
        metadata_bytes: The approximate space that the repositories take in every member's database.
        deleted_bytes: The size of the deleted layers and other blobs that garbage collection has not erased yet.
        max_deleted_bytes: The size of those above which new blobs are refused. It is a multiple of `max_bytes`.
    """

    name: str
    repositories: tuple[str, ...]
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
    """

    rules: tuple[AppliedRule, ...]
    forbidden: tuple[TagChange, ...]


@operation("GET", "/quotas", Action.INSPECT, delegated=Action.PULL)
async def list_quotas(services: Services, query: QuotaQuery) -> Page[QuotaStatus]:
    """List the quotas with their usage, sorted by name.

    The list includes each project to which the default quota applies. With `project`, it always includes that project.
    A caller without the permission inspect sees the quotas whose repositories it can all pull.
    """

    def is_visible(patterns: Sequence[str]) -> bool:
        if services.caller.allows(Action.INSPECT):
            return True
        return all(services.caller.allows(Action.PULL, glob) for glob in patterns)

    if query.project and not services.caller.allows(Action.INSPECT):
        services.caller.authorize(Action.PULL, repositories_of(query.project))

    selectors = await services.read(partial(quota_selectors, query.project))
    later_names = (name for name in sorted(selectors) if name > query.after)
    names = [name async for name in services.paced(later_names) if is_visible(selectors[name])]
    statuses = await services.read(lambda txn: list(quota_statuses(txn, names[: query.limit + 1])))
    return page_of(statuses, query.limit, lambda status: status.name)


def quota_selectors(project: str, txn: ReadTxn) -> dict[str, tuple[str, ...]]:
    """Return the repository globs of the quotas to list, by name."""
    selectors = {name: quota.repositories for name, quota in txn.rules().quotas.all.items()}
    if project:
        selectors = {name: patterns for name, patterns in selectors.items() if _concerns(patterns, project)}

    limits = txn.project_limits()
    if project:
        selectors[repositories_of(project)] = (repositories_of(project),)
    elif limits.settings.default_quota:
        for name in queries.project_quota_names(txn):
            if not limits.has_own_quota(project_of(name)):
                selectors[name] = (name,)
    return selectors


def _concerns(patterns: Sequence[str], project: str) -> bool:
    """Return whether one of the patterns may match a repository of the project."""
    prefixes = map(globs.literal_prefix, patterns)
    return any(prefix.startswith(f"{project}/") or f"{project}/".startswith(prefix) for prefix in prefixes)


@operation("GET", "/repositories/{repository}/rules", Action.PULL)
async def get_repository_rules(services: Services, query: RulesQuery) -> RepositoryRules:
    """Show the tag rules and quotas that apply to a repository, or to one of its tags."""
    repository = RepositoryName.parse(query.repository).value
    tag = Tag.parse(query.tag).value if query.tag else ""
    rules = await services.read(ReadTxn.rules)
    changes: tuple[TagChange, ...] = ("create", "move", "delete") if tag else ()
    forbidden = await services.read(
        lambda txn: tuple(change for change in changes if txn.check_tag(repository, tag, change))
    )

    # Without a suffix, the exemption depends on the manifest that is pushed, so the rules are shown.
    is_exempt = bool(attachment_subject(tag)) and "." in tag and not forbidden
    applied = tuple(_applied_rules(rules, repository, tag, is_exempt=is_exempt))
    default_quota = await services.read(partial(_default_quota, repository))
    return RepositoryRules(rules=(*applied, *default_quota), forbidden=forbidden)


def quota_statuses(txn: ReadTxn, names: list[str] | None = None) -> Iterator[QuotaStatus]:
    """Yield the status of the named quotas, or of all Quota resources. The name `PROJECT/**` stands for a project."""
    specs = txn.rules().quotas.all
    source = limit_source(txn)
    for name in specs if names is None else names:
        if name in specs:
            limits = limits_of_quota(specs[name])
        elif is_project_quota(name):
            limits = source.of(name, {})[name]
        else:
            continue

        usage = txn.inspect(partial(quotas.usage, name=name))
        yield QuotaStatus(
            name=name,
            repositories=specs[name].repositories if name in specs else (name,),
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


def _default_quota(repository: str, txn: ReadTxn) -> list[AppliedRule]:
    """Describe the default quota if it applies to a repository."""
    name = repositories_of(project_of(repository))
    limits = limit_source(txn).of(repository, {}).get(name)
    is_applied = txn.project_limits().settings.default_quota and not txn.project_limits().has_own_quota(
        project_of(name)
    )
    return [AppliedRule(SETTINGS_KIND, "default_quota", _describe_quota(limits))] if limits and is_applied else []


def _applied_rules(rules: Rules, repository: str, tag: str, *, is_exempt: bool) -> Iterator[AppliedRule]:
    """Describe the rules without their repository globs, which can name repositories that the caller may not see."""
    if not is_exempt:
        for name, rule in rules.tags.of(repository).items():
            is_protected = rule.protects(tag) if tag else bool(rule.immutable)
            if is_protected:
                yield AppliedRule(TAG_RULE_KIND, name, _describe_immutability(rule), immutable=True)
            if allowed_names := describe_allowed_names(rule):
                yield AppliedRule(TAG_RULE_KIND, name, allowed_names)
    for name, quota in rules.quotas.of(repository).items():
        yield AppliedRule(QUOTA_KIND, name, _describe_quota(quota))


def _describe_immutability(rule: TagRule) -> str:
    if rule.allow_move:
        verbs = "deleting"
    elif rule.allow_delete:
        verbs = "moving"
    else:
        verbs = "moving and deleting"
    exceptions = f" except {', '.join(rule.except_tags)}" if rule.except_tags else ""
    return f"forbids {verbs} {', '.join(rule.immutable)}{exceptions}"


def _describe_quota(quota: Quota | QuotaLimits) -> str:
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
