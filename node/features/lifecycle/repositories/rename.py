"""The operation that renames a repository (decision 66).

The checks run on one state. The command restates what they relied on, and the checks are repeated if that has changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from consensus.db.metadata_prices import REPOSITORY_BYTES
from consensus.model.names import Digest, RepositoryName
from consensus.model.policy import ReplicationPolicy
from consensus.model.projects import PROJECT_KIND, project_of
from consensus.model.rules import AUTOMATIC_PIN_PREFIX, PINS_BY_REPOSITORY, Violation, attachment_subject
from consensus.proposer import current_actor
from consensus.state.apply.quotas import counting
from consensus.state.apply.repositories.rename import (
    MAX_MOVED_ROWS,
    has_former_content,
    moved_rows,
    rename_cost,
    tag_violation,
)
from consensus.state.commands.base import ResultStatus
from consensus.state.commands.repositories import RenameRepository
from consensus.state.read.repository_names import MAX_RENAMES, name_periods
from consensus.state.read.rules import quotas
from consensus.state.read.view import ReadTxn
from node import errors
from node.access import Action, Caller, Forbidden
from node.auth.kinds import REPOSITORY_ACTIONS, ROLE
from node.auth.principal import Principal
from node.errors import Conflict, InvalidRequest, NotDurable, NotFound, Problem, RuleViolated, TooLarge
from node.features.lifecycle.repositories import queries
from node.features.lifecycle.repositories.conditions import RESERVED_PREFIX, require_removable
from node.features.lifecycle.repositories.rule_changes import RuleChanges, selecting_kinds
from node.http.errors import ClientLimitExceeded, Overloaded
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.checks import ROLLBACK_ACTIONS, ContentDestination
from node.registry.purposes import Purpose
from node.registry.rules import MAX_PENDING_BLOBS, PENDING_QUOTA_FACTOR, Addition, check_deleted, limits_of
from node.schemas.api import ApiRequest, Repository
from node.schemas.base import Schema
from node.units import format_count
from replication.placement.rules import denied_regions, durability_of

MAX_ATTEMPTS = 8
MAX_CHECKED_IMAGES = 2000  # If the new name has other admission policies.
MAX_COPIED_BLOBS = 50_000  # If the new name has a stricter durability rule.
MAX_DELEGATED_ROWS = 50_000  # For anyone but an administrator, because all other writes wait for a rename.
CONCURRENT_VERDICTS = 32
COPY_BATCH_SIZE = 1000
COPY_WAIT_SECONDS = 45.0

_TOO_LARGE_ADVICE = "Remove old images first, or copy those that you need with `meridian image promote`."


class RenameRequest(ApiRequest, frozen=True):
    """A request to give a repository the name `target`, which must have no images."""

    repository: Repository
    target: Repository
    dry_run: bool = False


class RenamedRepository(Schema, frozen=True):
    """The rename that was made, or would be if it is a dry run, with the numbers of tags and manifests."""

    dry_run: bool
    repository: str
    target: str
    tags: int
    manifests: int
    consequences: tuple[str, ...]


class _Plan(NamedTuple):
    """A command, the `images` that must be admitted before it, and the `blobs` that need more copies."""

    command: RenameRepository
    counts: queries.RepositoryCounts
    policy: ReplicationPolicy
    images: list[Digest]
    blobs: list[Digest]
    consequences: list[str]


@operation("POST", "/repository-renames/{repository}", Action.DELETE, NotFound, Conflict, NotDurable)
async def rename_repository(services: Services, request: RenameRequest) -> RenamedRepository:
    """Rename a repository atomically, with its tag history, deleted images, scans, pins and description.

    The caller needs the permissions pull, push and delete on the old name, and push on the new one. A move to another
    project also needs grant on the old name, and a new name with deleted images needs pull and delete. A rename that
    would escape a rule is refused.
    """
    old = RepositoryName(request.repository)
    new = RepositoryName.parse(request.target)
    if old == new:
        raise InvalidRequest(Problem("the new name is the same as the old one", "target"))
    _authorize_caller(services.caller, old.value, new.value)
    require_removable(services.config, old.value)

    for _ in range(MAX_ATTEMPTS):
        plan = await read_in_background(services, partial(_plan, services, old, new))
        caller = await services.reauthenticate()  # Its role bindings must be at least as new as the plan's.
        _authorize_caller(caller, old.value, new.value)
        _check_former_content(plan.command, caller)
        await _authorize_content(services, plan)

        if request.dry_run or await _commit(services, plan):
            consequences = (*plan.consequences, *_exposure(caller, old.value, new.value))
            counts = plan.counts
            return RenamedRepository(request.dry_run, old.value, new.value, counts.tags, counts.manifests, consequences)
    raise Conflict(f"the images or the rules of {old} keep changing, so it was not renamed. Pause pushes, and retry.")


def _authorize_caller(caller: Caller, old: str, new: str) -> None:
    for action in ROLLBACK_ACTIONS:  # The deleted images move too.
        caller.authorize(action, old)
    caller.authorize(Action.PUSH, new)
    if project_of(old) != project_of(new):
        caller.authorize(Action.GRANT, old)

    # A limited token must not hide what its account gains.
    account = caller.grants.permissions if isinstance(caller, Principal) else caller
    for action in sorted(REPOSITORY_ACTIONS | {Action.PULL_UNVERIFIED}):
        if any(holder.allows(action, new) and not holder.allows(action, old) for holder in (caller, account)):
            raise Forbidden(f"cannot rename {old} to {new}: {caller.name} would gain the permission {action} on it")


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

    kinds = selecting_kinds(services.resources.kinds.values())
    relied_on = (*(kind.name for kind in kinds), PROJECT_KIND, ROLE.name, "Group", "Upstream")
    command = RenameRepository(
        repository=old,
        repository_id=counts.id,
        target=new,
        checked_index=txn.applied,
        policy_kinds=relied_on,
        policy_version=txn.kind_mod_index(*relied_on),
        max_cost=None if services.caller.allows(Action.MANAGE) else MAX_DELEGATED_ROWS,
        needs_unused_target=not txn.inspect(partial(has_former_content, name=new.value)),
    )
    taken_over = _check_former_content(command, services.caller)
    _check_tags(txn, command)
    changes = RuleChanges(txn, kinds, services.caller, old.value, new.value)
    changes.authorize()
    _check_size(txn, command)
    _check_quotas(txn, command, counts, services.caller.name)

    policy = txn.policy().policy
    needs_copies = _required_copies(policy, new) > _required_copies(policy, old)
    return _Plan(
        command=replace(command, needs_same_images=changes.may_block_images or needs_copies),
        counts=counts,
        policy=policy,
        images=_images_to_admit(txn, counts.id) if changes.may_block_images else [],
        blobs=_blobs_to_copy(txn, counts.id) if needs_copies else [],
        consequences=[*_consequences(policy, old.value, new.value, counts), *taken_over, *changes.consequences()],
    )


def _check_names(services: Services, txn: ReadTxn, old: RepositoryName, new: RepositoryName) -> None:
    refusal = f"cannot rename {old} to {new}"
    if new.value.startswith(RESERVED_PREFIX):
        raise Conflict(f"{refusal}: the prefix {RESERVED_PREFIX} is reserved for the registry's own data")
    for name in (old, new):
        if services.registry.upstreams.is_cached(name, txn):
            raise Conflict(f"{refusal}: {name} is the cache of an upstream. Copy images with `meridian image promote`.")
    if queries.counts(txn, new.value).manifests:
        raise Conflict(f"{refusal}: {new} already exists. Choose another name, or delete that repository first.")
    if len(list(name_periods(txn, old.value))) > MAX_RENAMES:
        raise Conflict(f"{refusal}: its history has {MAX_RENAMES} renames. Wait until the oldest have been trimmed.")

    for pin in txn.indexed(PINS_BY_REPOSITORY).group(old.value):
        if not pin.startswith(AUTOMATIC_PIN_PREFIX) and not services.caller.allows(Action.MANAGE):
            raise Forbidden(f"{refusal}: only an administrator can change Pin {pin}, which has the old name")


def _check_former_content(command: RenameRepository, caller: Caller) -> list[str]:
    """Authorize replacing the history of the new name, and return the consequences."""
    new = command.target.value
    if command.needs_unused_target:
        return []
    if not all(caller.allows(action, new) for action in ROLLBACK_ACTIONS):
        raise Forbidden(
            f"the name {new} has been in use, so a rename to it needs the permissions pull and delete there. "
            "Choose another name, or ask a maintainer."
        )
    return [
        f"The tag history and the description of the former {new} are replaced.",
        "Its deleted images become part of this repository, and a restore adds them to it.",
    ]


def _check_size(txn: ReadTxn, command: RenameRepository) -> None:
    old = command.repository.value
    refusal = f"cannot rename {old} to {command.target}"
    rows = txn.inspect(partial(moved_rows, rules=txn.rules(), command=command))
    if rows > MAX_MOVED_ROWS:
        raise TooLarge(
            f"{refusal}: more than {MAX_MOVED_ROWS:,} manifests and references would move to other quotas, or be "
            f"taken over from the new name. {_TOO_LARGE_ADVICE}"
        )

    pins = len(txn.indexed(PINS_BY_REPOSITORY).group(old))
    cost = txn.inspect(partial(rename_cost, command=command, rows=rows, pins=pins))
    if command.max_cost is not None and cost > command.max_cost:
        raise TooLarge(
            f"{refusal}: moving this many images, pins and queued scans, or taking over the new name's deleted "
            "images, would delay other projects. Ask an administrator to rename it."
        )


def _check_tags(txn: ReadTxn, command: RenameRepository) -> None:
    rules = txn.rules()
    tags = queries.all_tags(txn, command.repository_id)
    if violation := txn.inspect(lambda connection: tag_violation(connection, rules, command, tags)):
        cause = RuleViolated(violation, rules)
        raise Conflict(
            f"cannot rename {command.repository} to {command.target}, which deletes each tag and creates it under the "
            f"new name: {cause}"
        ) from cause


def _check_quotas(txn: ReadTxn, command: RenameRepository, counts: queries.RepositoryCounts, account: str) -> None:
    """Check the quotas that only the new name has, so that a dry run fails as the state machine would."""
    rules = txn.rules()
    limits = limits_of(txn, command.target.value, account)
    is_new_name = not queries.counts(txn, command.target.value).id
    for name in sorted(counting(rules, command.target.value) - counting(rules, command.repository.value)):
        before = txn.inspect(partial(quotas.usage, name=name))
        after = before._replace(
            size_bytes=before.size_bytes + queries.uncounted_bytes(txn, counts.id, name),
            tags=before.tags + counts.tags,
            repositories=before.repositories + is_new_name,
            metadata_bytes=before.metadata_bytes + counts.metadata_bytes - (0 if is_new_name else REPOSITORY_BYTES),
        )
        if violation := quotas.excess(name, limits[name], before, after):
            raise RuleViolated(violation)
        max_bytes = limits[name].max_bytes
        if max_bytes is not None:
            check_deleted(txn, name, max_bytes, [None])
            _check_pending_blobs(txn, counts.id, name, PENDING_QUOTA_FACTOR * max_bytes)


def _check_pending_blobs(txn: ReadTxn, repository: int, quota: str, limit_bytes: int) -> None:
    """Blobs without a manifest move too, so they must fit in the limit that their uploads would have had."""
    moved = queries.pending_sizes(txn, repository)
    present = dict(txn.inspect(partial(quotas.pending_blobs, name=quota, limit=MAX_PENDING_BLOBS)))
    together = moved | present
    total_bytes = sum(together.values())
    if moved and (total_bytes > limit_bytes or len(together) > MAX_PENDING_BLOBS):
        violation = Violation("bytes", quota, usage=total_bytes, needed=sum(moved.values()), limit=limit_bytes)
        raise errors.TooManyPendingBlobs(violation)


def _required_copies(policy: ReplicationPolicy, repository: RepositoryName) -> int:
    rule = durability_of(policy, repository.value)
    return rule.copies if rule else 1


def _images_to_admit(txn: ReadTxn, repository: int) -> list[Digest]:
    """Return the tagged images. All other manifests are checked when a client pulls them."""
    tagged = {packed for tag, packed in queries.all_tags(txn, repository) if not attachment_subject(tag)}
    if len(tagged) > MAX_CHECKED_IMAGES:
        raise TooLarge(
            f"at most {MAX_CHECKED_IMAGES:,} images can be checked against the admission policies of the new name. "
            f"{_TOO_LARGE_ADVICE}"
        )
    return list(map(Digest.from_bytes, sorted(tagged)))


def _blobs_to_copy(txn: ReadTxn, repository: int) -> list[Digest]:
    blobs = queries.referenced_blobs(txn, repository, MAX_COPIED_BLOBS + 1)
    if len(blobs) > MAX_COPIED_BLOBS:
        raise TooLarge(
            f"at most {MAX_COPIED_BLOBS:,} blobs can be copied for the durability rule of the new name. "
            f"{_TOO_LARGE_ADVICE}"
        )
    return list(map(Digest.from_bytes, blobs))


def _consequences(policy: ReplicationPolicy, old: str, new: str, counts: queries.RepositoryCounts) -> Iterator[str]:
    content = f"{format_count(counts.tags, 'tag')} and {format_count(counts.manifests, 'manifest')}"
    yield f"{content} move to {new}, with their history, scans and pins."
    yield f"Pulls of {old} fail in every region, and a later push to it starts a new repository."
    if project_of(old) != project_of(new):
        yield f"The members of the project {project_of(new)} get access to the images, including deleted ones."
    if closed := denied_regions(policy, new) - denied_regions(policy, old):
        yield f"A residency rule stops pulls in {closed}, and the layers are moved away from there."


async def _authorize_content(services: Services, plan: _Plan) -> None:
    """Apply the checks of a promotion: residency, the required project and the new name's admission policies."""
    old = plan.command.repository
    new = plan.command.target
    requester = services.requester(Purpose.RENAME)
    checks = services.registry.checks
    try:
        await checks.authorize_read(requester, old, destination=ContentDestination(repository=new), dry_run=True)
        await checks.authorize_add(requester, Addition(new))
        for start in range(0, len(plan.images), CONCURRENT_VERDICTS):
            copies = [(old, digest) for digest in plan.images[start : start + CONCURRENT_VERDICTS]]
            await checks.authorize_add(requester, Addition(new, copies=copies))
    except errors.TargetLessRestricted as error:
        raise Conflict(f"cannot rename {old} to {new}: {error}") from error
    except errors.ImageRefused as error:
        advice = "Retry shortly." if error.is_pending else "Make that image meet the policy, or delete its tags."
        raise Conflict(f"cannot rename {old} to {new}: {error.reason}. {advice}") from error


async def _commit(services: Services, plan: _Plan) -> bool:
    """Propose the rename. Return False if the plan is out of date."""
    await _wait_for_copies(services, plan)
    result = await services.proposer.propose(plan.command)
    if result.violation:
        raise RuleViolated(result.violation, services.state.read_local(ReadTxn.rules))
    return result.status is ResultStatus.DONE


async def _wait_for_copies(services: Services, plan: _Plan) -> None:
    old = plan.command.repository
    new = plan.command.target
    share = current_actor.get().share
    try:
        async with asyncio.timeout(COPY_WAIT_SECONDS):
            for start in range(0, len(plan.blobs), COPY_BATCH_SIZE):
                blobs = tuple(plan.blobs[start : start + COPY_BATCH_SIZE])
                for locations in await services.registry.ensure_copies(new, blobs, plan.policy, share):
                    await services.proposer.propose(replace(locations, repository=old))
    except (TimeoutError, errors.WriteQuorumNotMet) as error:
        raise NotDurable(
            f"{old} was not renamed: its blobs are not yet in as many regions as the durability rule of {new} "
            "requires. Check that enough regions are up, and retry; copied data is kept."
        ) from error
    except (Overloaded, ClientLimitExceeded) as error:
        raise errors.TooManyRequests(str(error)) from error
