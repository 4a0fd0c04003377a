"""The operations that show the usage of quotas, and the rules that apply to a repository."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Annotated

from msgspec import Meta

from consensus.model.names import RepositoryName, Tag
from consensus.model.rules import (
    IMMUTABILITY_KIND,
    NAMING_KIND,
    QUOTA_KIND,
    ImmutabilityRule,
    Quota,
    Rules,
    TagChange,
    attachment_subject,
)
from consensus.state.rules import quotas
from consensus.state.view import ReadTxn
from node.access import Action
from node.errors import describe_naming_rule
from node.management.operation import operation
from node.management.services import Services
from node.schemas.api import ApiRequest, Limit, NameCursor, Page, Repository, page_of
from node.schemas.base import Schema
from node.units import format_size


class QuotaQuery(ApiRequest, frozen=True):
    """A request for a page of quotas."""

    after: NameCursor = ""
    limit: Limit = 100


class QuotaStatus(Schema, frozen=True):
    """A quota and its usage. A limit is null if the quota has none.

    Attributes:
        size_bytes: The size of all manifests and their blobs, each counted once. `max_bytes` applies to this.
        logical_bytes: The size that they would have if no manifests shared any content.
        saved_bytes: The difference, which deduplication saves.
    """

    name: str
    repositories: tuple[str, ...]
    size_bytes: int
    max_bytes: int | None
    tags: int
    max_tags: int | None
    logical_bytes: int
    saved_bytes: int


class RulesQuery(ApiRequest, frozen=True):
    """A request for the rules of a repository, or of one of its tags. Neither needs to exist."""

    repository: Repository
    tag: Annotated[str, Meta(max_length=128)] = ""


class AppliedRule(Schema, frozen=True):
    """An ImmutabilityRule, a TagNamingRule or a Quota. `effect` describes it for people."""

    kind: str
    name: str
    effect: str


class RepositoryRules(Schema, frozen=True):
    """The rules that apply to a repository or a tag.

    Attributes:
        forbidden: The changes to the tag that the immutability and naming rules forbid. It is empty without a tag.
    """

    rules: tuple[AppliedRule, ...]
    forbidden: tuple[TagChange, ...]


@operation("GET", "/quotas", Action.INSPECT, delegated=Action.PULL)
async def list_quotas(services: Services, query: QuotaQuery) -> Page[QuotaStatus]:
    """List the quotas with their usage, sorted by name.

    A caller without the permission inspect sees the quotas whose repositories it can all pull.
    """

    def is_visible(quota: Quota) -> bool:
        if services.caller.allows(Action.INSPECT):
            return True
        return all(services.caller.allows(Action.PULL, glob) for glob in quota.repositories)

    rules = await services.read(ReadTxn.rules)
    names = [name for name, quota in rules.quotas.all.items() if name > query.after and is_visible(quota)]
    statuses = await services.read(lambda txn: list(quota_statuses(txn, names[: query.limit + 1])))
    return page_of(statuses, query.limit, lambda status: status.name)


@operation("GET", "/repositories/{repository}/rules", Action.PULL)
async def get_repository_rules(services: Services, query: RulesQuery) -> RepositoryRules:
    """Show the immutability rules, tag naming rules and quotas that apply to a repository, or to one of its tags."""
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
    return RepositoryRules(rules=applied, forbidden=forbidden)


def quota_statuses(txn: ReadTxn, names: list[str] | None = None) -> Iterator[QuotaStatus]:
    """Yield the status of the named quotas, or of all of them."""
    specs = txn.rules().quotas.all
    existing = list(specs) if names is None else [name for name in names if name in specs]
    for name in existing:
        usage = txn.inspect(partial(quotas.usage, name=name))
        yield QuotaStatus(
            name=name,
            repositories=specs[name].repositories,
            max_bytes=specs[name].max_bytes,
            max_tags=specs[name].max_tags,
            saved_bytes=usage.logical_bytes - usage.size_bytes,
            **usage._asdict(),
        )


def _applied_rules(rules: Rules, repository: str, tag: str, *, is_exempt: bool) -> Iterator[AppliedRule]:
    """Describe the rules without their repository globs, which can name repositories that the caller may not see."""
    if not is_exempt:
        for name, rule in rules.immutability.of(repository).items():
            if not tag or rule.protects(tag):
                yield AppliedRule(IMMUTABILITY_KIND, name, _describe_immutability(rule))
        for name, naming in rules.naming.of(repository).items():
            yield AppliedRule(NAMING_KIND, name, describe_naming_rule(naming))
    for name, quota in rules.quotas.of(repository).items():
        yield AppliedRule(QUOTA_KIND, name, _describe_quota(quota))


def _describe_immutability(rule: ImmutabilityRule) -> str:
    if rule.allow_move:
        verbs = "deleting"
    elif rule.allow_delete:
        verbs = "moving"
    else:
        verbs = "moving and deleting"
    exceptions = f" except {', '.join(rule.except_tags)}" if rule.except_tags else ""
    return f"forbids {verbs} {', '.join(rule.tags)}{exceptions}"


def _describe_quota(quota: Quota) -> str:
    limits = []
    if quota.max_bytes is not None:
        limits.append(format_size(quota.max_bytes))
    if quota.max_tags is not None:
        limits.append(f"{quota.max_tags} tags")
    return f"allows {' and '.join(limits)}" if limits else "has no limit"
