"""The operation that rolls tags back, either one tag or all tags under a glob.

The plan is computed from the events. One `MoveTags` command then restates where each tag points, so the rollback takes
effect completely or not at all. If it needs many deleted manifests, they are restored in batches first.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterator
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from functools import partial
from itertools import chain, takewhile
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from consensus.errors import CursorExpired, InvalidCommand
from consensus.model import globs
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.rules import TagChange
from consensus.state.apply.history import RestorePlan, plan_restore
from consensus.state.commands.base import ResultReason, ResultStatus
from consensus.state.commands.codec import encode_command
from consensus.state.commands.manifests import MoveTags, TagMove
from consensus.state.read import catalog, events
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import Conflict, Gone, InvalidRequest, NotFound, Problem, RuleViolated, TooLarge
from node.features.content.catalog.api import require_repository
from node.features.content.history.admission import admission_warnings
from node.features.content.history.changes import BLOCK_DETAIL, tag_changes
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.checks import ROLLBACK_ACTIONS, require_access
from node.registry.purposes import Purpose
from node.registry.reachable import required_blobs
from node.registry.rules import Addition
from node.schemas.api import ApiRequest
from node.schemas.base import Schema
from node.schemas.replication import DigestText
from node.telemetry.logs import timestamp

MAX_MOVES = 2000  # All other writes wait while the tags move.
# The limits for anyone but an administrator.
MAX_DELEGATED_MOVES = 1000
MAX_DELEGATED_REFERENCES = 120_000
MAX_NAMED_ACTORS = 10
REASON = "rollback"

_EPOCH = datetime.fromtimestamp(0, UTC)
_TOO_LARGE = "the rollback has too many manifests; use a narrower glob"
_CHANGED = "the tags have changed since the preview, so nothing was rolled back; preview the rollback again"


class RollbackRequest(ApiRequest, frozen=True):
    """A request to move tags back. Without `to`, `at` and `by`, it undoes the last change to one tag.

    Attributes:
        repositories: A repository. With `at` or `by`, it can be a glob.
        tags: A tag. With `at` or `by`, it can be a glob.
        to: The digest to point the tag at. It can be a deleted manifest within the rollback window, and the tag can
            be new.
        at: The time whose state to restore. Tags that were created later are deleted.
        keep_new: Whether to keep the tags that were created after `at`, or by `by`.
        dry_run: Whether to only return the plan.
        plan: The `plan` of an earlier dry run. The rollback then fails unless it would make exactly those changes.
        by: The principal whose changes to undo, such as `robot:ci`. With `at`, only its later changes are undone.
    """

    repositories: globs.RepositoryGlob
    tags: globs.Glob
    to: DigestText | None = None
    at: Annotated[datetime, Meta(tz=True)] | None = None
    keep_new: bool = False
    dry_run: bool = False
    plan: Annotated[str, Meta(max_length=64)] = ""
    by: Annotated[str, Meta(min_length=1, max_length=255)] | None = None


class TagRollback(Schema, frozen=True):
    """The change to one tag.

    Attributes:
        current: The digest that the tag points to before the rollback, or null if the tag does not exist.
        target: The digest that it points to afterwards, or null if it is deleted.
        restored_manifests: The number of deleted manifests that are restored for it, and not for an earlier tag.
        problem: The reason why this change is impossible, which blocks the whole rollback. It is normally empty.
        warning: In a dry run, the admission policies that `target` does not meet or may not meet, if any.
    """

    repository: str
    tag: str
    current: str | None
    target: str | None
    restored_manifests: int
    problem: str
    warning: str = ""


class SkippedTag(Schema, frozen=True):
    """A tag that stays as it is, because `actor` changed it after the principal. `current` is null if it is deleted."""

    repository: str
    tag: str
    current: str | None
    actor: str


class RollbackResult(Schema, frozen=True):
    """The changes that a rollback made, or would make if it is a dry run. `plan` is a checksum of those changes."""

    dry_run: bool
    changes: tuple[TagRollback, ...]
    plan: str
    skipped: tuple[SkippedTag, ...] = ()


class WantedMoves(NamedTuple):
    """The moves that a request asks for, and the tags that it leaves alone."""

    moves: list[TagMove]
    skipped: tuple[SkippedTag, ...] = ()


class _Plan(NamedTuple):
    """The moves for the command, and in the same order their descriptions and the blobs that their targets need."""

    moves: tuple[TagMove, ...]
    changes: tuple[TagRollback, ...]
    skipped: tuple[SkippedTag, ...]
    blobs: list[list[Digest]]


@operation("POST", "/rollbacks", Action.MANAGE, NotFound, Conflict, Gone, delegated=Action.DELETE)
async def roll_back_tags(services: Services, request: RollbackRequest) -> RollbackResult:
    """Roll back one tag, or all tags under a glob, as one atomic change.

    The caller needs the permissions pull, push and delete on all repositories that can match.
    """
    require_access(services.requester(Purpose.ROLLBACK), request.repositories, *ROLLBACK_ACTIONS)
    return await move_tags_back(services, partial(_find_moves, request), dry_run=request.dry_run, plan=request.plan)


async def move_tags_back(
    services: Services, find_moves: Callable[[ReadTxn], WantedMoves], *, dry_run: bool, plan: str = ""
) -> RollbackResult:
    """Check some moves and make them atomically. The caller must have checked the access to their repositories."""
    requester = services.requester(Purpose.ROLLBACK)
    moves, changes, skipped, blobs = await read_in_background(services, partial(_plan, find_moves, services))
    unreachable = set(await services.registry.find_unreachable(set(chain.from_iterable(blobs))))
    changes = tuple(map(partial(_check_reachable, unreachable), changes, blobs, strict=True))
    checksum = hashlib.sha256(msgspec.json.encode(changes)).hexdigest()
    if plan and plan != checksum:
        raise Conflict(_CHANGED)

    repositories = {move.repository for move in moves}
    await services.registry.checks.authorize_add(requester, *map(Addition, repositories))

    is_cached = any(map(services.registry.upstreams.is_cached, repositories))
    command = MoveTags(moves, REASON, services.config.registry.sparse_indexes or is_cached)
    try:
        encode_command(command)
    except InvalidCommand as error:
        raise TooLarge(f"cannot roll back {len(changes)} tags at once; use a narrower glob") from error

    if dry_run:
        warnings = await admission_warnings(services, moves)
        changes = tuple(
            change if change.problem else msgspec.structs.replace(change, warning=warning)
            for change, warning in zip(changes, warnings, strict=True)
        )

    response = RollbackResult(dry_run=dry_run, changes=changes, plan=checksum, skipped=skipped)
    if dry_run or not changes:
        return response

    for change in changes:
        if change.problem:
            raise Conflict(f"cannot roll back {change.repository}:{change.tag}: {change.problem}; nothing changed")

    result = await services.proposer.propose(command)
    while result.reason is ResultReason.UNFINISHED:
        result = await services.proposer.propose(command)
    if result.reason is ResultReason.TOO_MANY_REFERENCES:
        raise TooLarge(_TOO_LARGE)
    if result.violation:
        async with services.registry.checks.recording_refusal(requester, repositories):
            raise RuleViolated(result.violation)
    if result.status is not ResultStatus.DONE:
        raise Conflict(_CHANGED)
    return response


async def find_lost_blob(services: Services, repository: RepositoryName, images: Collection[Digest]) -> Digest | None:
    """Return a blob that keeps a tag from returning to one of some images, because no reachable store has it."""
    blobs = await read_in_background(services, lambda txn: required_blobs(txn, repository, images))
    return next(iter(await services.registry.find_unreachable(blobs)), None)


async def require_restorable(services: Services, repository: RepositoryName, images: Collection[Digest]) -> None:
    """Raise Conflict if the tags of some images must not be restored now."""
    if lost := await find_lost_blob(services, repository, images):
        raise Conflict(
            f"cannot restore the tags of {repository}, because no reachable store has the blob {lost}. Retry when its "
            "region is back, or restore the other tags with `meridian tag restore`"
        )


def _check_reachable(unreachable: set[Digest], change: TagRollback, blobs: list[Digest]) -> TagRollback:
    lost = next((blob for blob in blobs if blob in unreachable), None)
    if change.problem or lost is None:
        return change
    return msgspec.structs.replace(change, problem=f"no reachable store has its blob {lost}")


def _find_moves(request: RollbackRequest, txn: ReadTxn) -> WantedMoves:
    if request.at and request.to:
        raise InvalidRequest(Problem("give either a digest or a time, not both", "to"))
    if request.by and request.to:
        raise InvalidRequest(Problem("give either a digest or a principal, not both", "to"))
    if not _is_glob(request.repositories):
        require_repository(txn, request.repositories)

    if request.by:
        return _moves_by_principal(txn, request)
    return WantedMoves(_moves_to_time(txn, request, request.at) if request.at else [_single_move(txn, request)])


def _plan(find_moves: Callable[[ReadTxn], WantedMoves], services: Services, txn: ReadTxn) -> _Plan:
    wanted, skipped = find_moves(txn)
    if len(wanted) > MAX_DELEGATED_MOVES and not services.caller.allows(Action.MANAGE):
        raise TooLarge(
            f"a rollback of more than {MAX_DELEGATED_MOVES} tags would delay other projects; use a narrower glob, or "
            "ask an administrator"
        )

    moves = []
    changes = []
    blobs = []
    visited: set[tuple[int, Digest]] = set()
    references = 0
    for move in wanted:
        restore = _plan_restore(txn, move, services, visited)
        references += restore.examined + sum(len(manifest.blobs) for manifest in restore.restores)
        if references > MAX_DELEGATED_REFERENCES and not services.caller.allows(Action.MANAGE):
            raise TooLarge(_TOO_LARGE)

        change = _describe(txn, move, services, restore)
        # A tag that stays where it is can still need a child manifest to be restored.
        if move.current != move.target or change.restored_manifests:
            moves.append(move)
            changes.append(change)
            targets = [move.target] if move.target else []
            blobs.append(required_blobs(txn, move.repository, targets))
    return _Plan(tuple(moves), tuple(changes), skipped, blobs)


def _single_move(txn: ReadTxn, request: RollbackRequest) -> TagMove:
    if _is_glob(request.repositories) or _is_glob(request.tags):
        raise InvalidRequest(Problem("a rollback of a glob needs a time", "at"))

    repository = RepositoryName.parse(request.repositories)
    tag = Tag.parse(request.tags)
    if request.to is not None:
        return _move(txn, repository, tag, Digest.parse(request.to))

    last_change = next(tag_changes(txn, repository.value, tag.value), None)
    if last_change is None and txn.resolve(repository, tag) is None:
        raise NotFound(f"tag {repository}:{tag} not found, and it has no history")
    if last_change is None or not last_change.previous:
        raise Conflict(f"cannot roll back {repository}:{tag}: its history has no earlier digest")
    return _move(txn, repository, tag, Digest.parse(last_change.previous))


def _cursor_at(txn: ReadTxn, at: datetime) -> int:
    time_ms = max(0, (at - _EPOCH) // timedelta(milliseconds=1))
    if clock.is_future(time_ms, clock.cluster_ms()):
        raise InvalidRequest(Problem("the time is in the future; check its time zone", "at"))

    try:
        return events.cursor_at(txn, time_ms, clock.cluster_ms())
    except CursorExpired as error:
        oldest = timestamp(events.anchor(txn).time_ms)
        raise Gone(Problem(f"{error}; the earliest possible time is {oldest}", "at")) from error


def _matching_repositories(txn: ReadTxn, glob: str) -> list[str]:
    candidates = catalog.repositories_with_prefix(txn, globs.literal_prefix(glob))
    names = [name for name, _ in candidates if globs.matches((glob,), name)]
    if not names:
        raise NotFound(f"no repository matches {glob}")
    return names


def _moves_by_principal(txn: ReadTxn, request: RollbackRequest) -> WantedMoves:
    """Move each tag that the principal changed last to the value that it had before the principal's changes."""
    cursor = _cursor_at(txn, request.at) if request.at else events.anchor(txn).cursor

    def is_undone(change: events.Event) -> bool:
        return change.actor == request.by and change.cursor > cursor

    moves = []
    skipped = []
    for name, tag in _tags_changed_by_principal(txn, request, cursor):
        undone = _undone_changes(tag_changes(txn, name, tag, per_actor=True), is_undone)
        if undone:
            target = Digest.parse(undone[-1].previous) if undone[-1].previous else None
            move = _move(txn, RepositoryName(name), Tag(tag), target)
            if _is_wanted(move, request):
                moves.append(move)
        else:
            (last,) = events.tag_history(txn, name, tag, None, 1)
            current = last.digest if last.type == events.EventType.TAG_SET else None
            if last.actor != request.by:
                skipped.append(SkippedTag(name, tag, current, last.actor))

        if len(moves) + len(skipped) > MAX_MOVES:
            raise TooLarge(f"{request.by} has changed more than {MAX_MOVES} tags; use a narrower glob or a later time")
    return WantedMoves(moves, tuple(skipped))


def _undone_changes(changes: Iterator[events.Event], is_undone: Callable[[events.Event], bool]) -> list[events.Event]:
    """Return the principal's last changes, newest first. A block that went back to one of them does not hide them."""
    latest = list(takewhile(lambda change: is_undone(change) or change.detail == BLOCK_DETAIL, changes))
    undone = list(filter(is_undone, latest))
    has_target_of_principal = any(change.digest == latest[0].digest for change in undone)
    return undone if has_target_of_principal else []


def _tags_changed_by_principal(txn: ReadTxn, request: RollbackRequest, cursor: int) -> list[tuple[str, str]]:
    """Return the repositories and the tags. Raises NotFound if there are none, because the name may be misspelt."""
    changed = []
    actors = set()
    for name in _matching_repositories(txn, request.repositories):
        for tag, actor in sorted(events.tag_actors(txn, name, cursor)):
            if globs.matches((request.tags,), tag):
                actors.add(actor)
                if actor == request.by:
                    changed.append((name, tag))
    if changed:
        return changed

    period = " since that time" if request.at else ""
    similar = get_close_matches(request.by or "", actors, MAX_NAMED_ACTORS, cutoff=0)
    others = f"; the changes were made by {', '.join(similar)}" if similar else ""
    raise NotFound(
        f"{request.by} has changed no tag that matches {request.repositories}:{request.tags}{period}{others}"
    )


def _is_wanted(move: TagMove, request: RollbackRequest) -> bool:
    is_kept = move.target is None and request.keep_new
    return move.current != move.target and not is_kept


def _moves_to_time(txn: ReadTxn, request: RollbackRequest, at: datetime) -> list[TagMove]:
    cursor = _cursor_at(txn, at)
    moves = []
    for name in _matching_repositories(txn, request.repositories):
        for tag, recorded in sorted(events.targets_at(txn, name, cursor).items()):
            if not globs.matches((request.tags,), tag):
                continue

            target = _release_at(txn, name, tag, cursor) if recorded else None
            move = _move(txn, RepositoryName(name), Tag(tag), target)
            if _is_wanted(move, request):
                moves.append(move)
            if len(moves) > MAX_MOVES:
                raise TooLarge(f"cannot roll back more than {MAX_MOVES} tags at once; use a narrower glob")
    return moves


def _release_at(txn: ReadTxn, repository: str, tag: str, cursor: int) -> Digest | None:
    """Return the target of a tag after an event, or before the push of an index that was under way then."""
    current = txn.resolve(RepositoryName(repository), Tag(tag))
    target = current.digest if current else None
    for change in tag_changes(txn, repository, tag):
        if change.cursor <= cursor:
            break
        target = Digest.parse(change.previous) if change.previous else None
    return target


def _move(txn: ReadTxn, repository: RepositoryName, tag: Tag, target: Digest | None) -> TagMove:
    current = txn.resolve(repository, tag)
    return TagMove(repository, tag, current.digest if current else None, target)


def _plan_restore(txn: ReadTxn, move: TagMove, services: Services, visited: set[tuple[int, Digest]]) -> RestorePlan:
    if move.target is None:
        return RestorePlan([])

    repository = require_repository(txn, move.repository.value)
    sparse = services.config.registry.sparse_indexes or services.registry.upstreams.is_cached(move.repository, txn)
    return txn.inspect(partial(plan_restore, repository=repository, digest=move.target, visited=visited, sparse=sparse))


def _describe(txn: ReadTxn, move: TagMove, services: Services, restore: RestorePlan) -> TagRollback:
    problem = ""
    if restore.missing:
        problem = f"{restore.missing} is not in the repository and cannot be restored"
    elif move.target is None and not services.config.registry.delete_tags:
        problem = "the tag would be deleted, but registry.delete_tags is false"
    elif move.target and move.current not in (None, move.target):
        problem = services.registry.checks.why_not_move_tag(txn, move.repository, move.target)

    violation = txn.check_tag(move.repository.value, move.tag.value, _kind_of_change(move), move.target)
    if violation and move.current != move.target:
        problem = str(RuleViolated(violation, txn.rules())).partition(". ")[0]  # The advice is meant for pushes.

    return TagRollback(
        repository=move.repository.value,
        tag=move.tag.value,
        current=str(move.current) if move.current else None,
        target=str(move.target) if move.target else None,
        restored_manifests=len(restore.restores),
        problem=problem,
    )


def _kind_of_change(move: TagMove) -> TagChange:
    if move.target is None:
        return "delete"
    return "move" if move.current else "create"


def _is_glob(text: str) -> bool:
    return globs.literal_prefix(text) != text
