"""The operation that renames a repository (decision 66).

The checks run on one state. The command restates what they relied on, and the checks are repeated if that has changed.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import REPLICATION_KIND, RESIDENCY_KIND
from consensus.model.projects import project_of
from consensus.model.rules import TAG_RULE_KIND
from consensus.state.apply.repositories.rename import (
    MAX_MOVED_ROWS,
    checked_tag_prefixes,
    has_content,
    is_too_large,
    tag_violation,
)
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.repositories import RenameRepository
from consensus.state.read.repository_names import MAX_RENAMES, name_periods
from consensus.state.read.rules import quotas
from consensus.state.read.view import ReadTxn
from consensus.system.tasks import run_all
from node import errors
from node.access import Action, Caller, Forbidden
from node.auth.principal import Principal
from node.errors import Conflict, InvalidRequest, NotFound, Problem, RuleViolated, TooLarge
from node.features.lifecycle.repositories import queries
from node.features.lifecycle.repositories.conditions import RESERVED_PREFIX, require_removable
from node.features.lifecycle.repositories.rename_impact import describe_management, rename_checks
from node.features.security.admission.kinds import blocks_in
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.checks import ContentDestination
from node.registry.purposes import Purpose
from node.registry.rules import DELETED_QUOTA_FACTOR, Addition
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema
from node.schemas.impact import Impact
from node.units import format_count, format_size
from replication.placement.rules import denied_regions

MAX_ATTEMPTS = 8

_CHECKED_KINDS = (RESIDENCY_KIND, TAG_RULE_KIND, "Upstream")
_PROMOTE_INSTEAD = "Promote the images (`meridian image promote`), and delete the old name (`meridian repo delete`)."


class RenameRequest(ApiRequest, frozen=True):
    """A request to give a repository the name `target`, which must have no content, not even deleted content."""

    repository: Repository
    target: Repository
    dry_run: bool = False


class RenamedRepository(Schema, frozen=True):
    """The rename that was made, or would be if it is a dry run, with the numbers of tags and manifests.

    Attributes:
        impact: What the rules of the new name would block, remove or expose. It is null unless this is a dry run.
    """

    dry_run: bool
    repository: str
    target: str
    tags: int
    manifests: int
    consequences: tuple[str, ...]
    impact: Impact | None = None


class _Plan(NamedTuple):
    """A checked command, with the content that it moves and its consequences for people."""

    command: RenameRepository
    counts: queries.RepositoryCounts
    consequences: list[str]


@operation("POST", "/repository-renames/{repository}", Action.MANAGE, NotFound, Conflict, delegated=Action.DELETE)
async def rename_repository(services: Services, request: RenameRequest) -> RenamedRepository:
    """Rename a repository atomically, with its tag history, deleted images, scans, pins and description.

    Only administrators can do this. The new name must have no images, blobs or deleted images. Tag rules, quotas and
    residency rules can refuse a rename.
    """
    if not services.caller.allows(Action.MANAGE):
        raise Forbidden(f"only an administrator can rename a repository. {_PROMOTE_INSTEAD}")

    old = RepositoryName(request.repository)
    new = RepositoryName.parse(request.target)
    if old == new:
        raise InvalidRequest(Problem("the new name is the same as the old one", "target"))
    require_removable(services.config, old.value)

    for _ in range(MAX_ATTEMPTS):
        await run_all(map(services.registry.intents.lookup.commit_repository, (old, new)))
        plan = await read_in_background(services, partial(_plan, services, old, new))
        await _authorize_content(services, plan)

        if request.dry_run or await _commit(services, plan):
            return await _describe(services, plan, dry_run=request.dry_run)
    raise Conflict(f"the images or the rules of {old} keep changing, so it was not renamed. Pause pushes, and retry.")


async def _describe(services: Services, plan: _Plan, *, dry_run: bool) -> RenamedRepository:
    old = plan.command.repository.value
    new = plan.command.target.value
    impact = None
    if dry_run:
        impact = await services.resources.impact.run_checks(rename_checks(old, new), services.caller, [old])

    consequences = (*plan.consequences, *_exposure(services.caller, old, new))
    return RenamedRepository(dry_run, old, new, plan.counts.tags, plan.counts.manifests, consequences, impact)


def _exposure(caller: Caller, old: str, new: str) -> list[str]:
    if not isinstance(caller, Principal):
        return []
    is_public = partial(caller.state.policy.anonymous.allows, Action.PULL)
    if is_public(old) == is_public(new):
        return []
    return ["Anyone can pull the images without logging in." if is_public(new) else "The images are no longer public."]


def _plan(services: Services, old: RepositoryName, new: RepositoryName, txn: ReadTxn) -> _Plan:
    counts = queries.counts(txn, old.value)
    if not counts.manifests:
        raise NotFound(f"repository {old} not found")
    _check_names(services, txn, old, new)
    _check_blocks(txn, old, new)

    command = RenameRepository(
        repository=old,
        repository_id=counts.id,
        target=new,
        checked_index=txn.applied,
        policy_kinds=_CHECKED_KINDS,
        policy_version=txn.kind_mod_index(*_CHECKED_KINDS),
        rescanned_kinds=(REPLICATION_KIND, ADMISSION_KIND),
    )
    _check_tags(txn, command)
    _check_size(txn, command)
    if project_of(old.value) != project_of(new.value):
        _check_quota(txn, new.value, counts)
        _check_deleted_layers(txn, command)

    consequences = _consequences(txn, old.value, new.value, counts)
    return _Plan(command, counts, list(consequences))


def _check_blocks(txn: ReadTxn, old: RepositoryName, new: RepositoryName) -> None:
    kept = {block.digest for block in blocks_in(txn, new.value)}
    for block in blocks_in(txn, old.value):
        has_image = any(txn.resolve(old, Digest.parse(digest)) for digest in block.digests)
        if has_image and block.digest not in kept:
            raise Conflict(
                f"{block.digest} is blocked in {old}, but would not be in {new}. Block that digest in every "
                "repository (`meridian image block DIGEST`), or unblock it."
            )


def _check_names(services: Services, txn: ReadTxn, old: RepositoryName, new: RepositoryName) -> None:
    refusal = f"cannot rename {old} to {new}"
    if new.value.startswith(RESERVED_PREFIX):
        raise _bad_target(f"{refusal}: the prefix {RESERVED_PREFIX} is reserved for the registry's own data")
    for name in (old, new):
        if services.registry.upstreams.is_cached(name, txn):
            raise Conflict(f"{refusal}: {name} is the cache of an upstream. Promote images (`meridian image promote`).")
    if queries.counts(txn, new.value).manifests:
        raise _bad_target(f"{refusal}: {new} already exists. Choose another name.")
    if txn.inspect(partial(has_content, name=new.value)):
        raise _bad_target(
            f"{refusal}: {new} still has deleted images that can be restored, or blobs. Choose another name, or wait "
            "until the rollback window has ended and garbage collection has erased them."
        )
    if len(list(name_periods(txn, old.value))) > MAX_RENAMES:
        raise Conflict(f"{refusal}: its history has {MAX_RENAMES} renames. Wait until the oldest have been trimmed.")


def _bad_target(message: str) -> Conflict:
    return Conflict(Problem(message, "target"))


def _check_size(txn: ReadTxn, command: RenameRepository) -> None:
    if txn.inspect(partial(is_too_large, command=command)):
        raise TooLarge(
            f"cannot rename {command.repository} to {command.target}: more than {MAX_MOVED_ROWS:,} manifests and "
            f"references would move to another project. {_PROMOTE_INSTEAD}"
        )


def _check_tags(txn: ReadTxn, command: RenameRepository) -> None:
    rules = txn.rules()
    prefixes = checked_tag_prefixes(rules, command)
    tags = (tag for prefix in prefixes for tag in queries.all_tags(txn, command.repository_id, prefix))
    if violation := txn.inspect(lambda connection: tag_violation(connection, rules, command, tags)):
        cause = RuleViolated(violation, rules)
        raise Conflict(
            f"cannot rename {command.repository} to {command.target}, which deletes each tag and creates it under the "
            f"new name: {cause}"
        ) from cause


def _check_quota(txn: ReadTxn, new: str, counts: queries.RepositoryCounts) -> None:
    """Check the quota of the new name's project, so that a dry run fails as the state machine would."""
    project = project_of(new)
    replaced = queries.counts(txn, new)
    before = txn.inspect(partial(quotas.usage, name=project))
    after = before._replace(
        size_bytes=before.size_bytes + queries.uncounted_bytes(txn, counts.id, project),
        tags=before.tags + counts.tags,
        repositories=before.repositories + 1,
        metadata_bytes=before.metadata_bytes + counts.metadata_bytes - replaced.metadata_bytes,
    )
    if violation := quotas.excess(project, txn.project_limits().of(new), before, after):
        raise RuleViolated(violation)


def _check_deleted_layers(txn: ReadTxn, command: RenameRepository) -> None:
    """Check the limit on deleted layers, which only gateways enforce. A restore may exceed the quota."""
    project = project_of(command.target.value)
    max_bytes = txn.project_limits().of(command.target.value).max_bytes
    if max_bytes is None:
        return

    limit_bytes = DELETED_QUOTA_FACTOR * max_bytes
    added_bytes = queries.added_deleted_bytes(txn, command.repository_id, project)
    total_bytes = txn.inspect(partial(quotas.usage, name=project)).deleted_bytes + added_bytes
    if added_bytes > 0 and total_bytes > limit_bytes:
        raise Conflict(
            f"cannot rename {command.repository} to {command.target}: the deleted layers of project {project} would "
            f"take {format_size(total_bytes)}, and its quota allows {format_size(limit_bytes)} for those. Raise "
            "max_bytes, or erase the repository's deleted images (`meridian image purge`)."
        )


def _consequences(txn: ReadTxn, old: str, new: str, counts: queries.RepositoryCounts) -> Iterator[str]:
    content = f"{format_count(counts.tags, 'tag')} and {format_count(counts.manifests, 'manifest')}"
    yield f"{content} move to {new}, with their history, scans and pins."
    yield f"Pulls of {old} fail in every region, and a later push to it starts a new repository."
    yield from describe_management(txn, old, new)

    policy = txn.policy().policy
    if closed := denied_regions(policy, new) - denied_regions(policy, old):
        yield f"A residency rule stops pulls in {closed}, and the layers are moved away from there."


async def _authorize_content(services: Services, plan: _Plan) -> None:
    """Check access to both names, residency, and that the new name's project exists if it must."""
    old = plan.command.repository
    new = plan.command.target
    requester = services.requester(Purpose.RENAME)
    checks = services.registry.checks
    try:
        await checks.authorize_read(requester, old, destination=ContentDestination(repository=new), dry_run=True)
        await checks.authorize_add(requester, Addition(new))
    except errors.TargetLessRestricted as error:
        raise Conflict(f"cannot rename {old} to {new}: {error}") from error


async def _commit(services: Services, plan: _Plan) -> bool:
    """Propose the rename. Return False if the plan is out of date."""
    result = await services.proposer.propose(plan.command)
    if result.violation:
        raise RuleViolated(result.violation, services.state.read_blocking(ReadTxn.rules))
    return result.status is ResultStatus.DONE
