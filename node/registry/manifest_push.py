"""Manifest pushes: check the manifest's references, then propose it to the log, in parts if it is large.

The state machine makes the final decision, but a push that is bound to fail is rejected before it is proposed. Such a
rejection is a read like any other, so it comes from a single read of sufficiently fresh state. If the local state has
all references and no tag needs to be read, the references are not read again and only the result of the proposal
counts. If the replication policy requires copies in several regions, they are made before the manifest is proposed.

The manifest's command carries this member's pending records of its blobs (`node.registry.intents`). If the log refuses
one of them, the manifest is proposed again after they have been committed separately. The same happens if the local
state was outdated, because a deleted blob may be pending again at any member.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import NamedTuple, Protocol

from msgspec.structs import asdict, replace

from consensus.errors import InvalidManifest
from consensus.model.manifest import ManifestFacts, ParsedManifest, complexity, is_opaque, parse_manifest
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.proposer import Proposer, current_actor
from consensus.state.commands.base import Command, ResultReason, ResultStatus
from consensus.state.commands.blobs import BlobCopy
from consensus.state.commands.codec import split_manifest
from consensus.state.commands.intents import PendingBlob
from consensus.state.commands.manifests import ABSENT, PutCopiedManifest, PutManifest, StoredCopies
from consensus.state.read.view import ReadTxn, StateReader
from consensus.system import clock
from consensus.system.backlog import Backlog
from consensus.system.fair_queue import FairQueue
from consensus.system.hold import turn_within_hold
from consensus.system.tasks import task_group
from node.cluster.copy_records import COPIES_PER_COMMAND, CopyRecorder, record_copies
from node.errors import (
    ImageRefused,
    IntentHolderUnreachable,
    ManifestDigestMismatch,
    ManifestIncomplete,
    NodeBusy,
    OutcomeUnknown,
    RuleViolated,
    TagConflict,
    WriteQuorumNotMet,
)
from node.metadata.consistency import Consistency
from node.metadata.outcomes import error_for_result, propose_or_raise
from node.registry.checks import ContentChecks
from node.registry.conditions import UNCONDITIONAL, Condition
from node.registry.images.manifests import inspect_manifest
from node.registry.images.queries import ManifestRow
from node.registry.intents.lookup import AskedMember, IntentLookup, holders_of
from node.registry.overwrites import changes_media_type, drops_signatures, is_signature_tag
from node.registry.policy import push_wait
from node.registry.purposes import CONTINUATION, Exemption
from node.registry.reachable import ReachableBlobs, required_blobs
from node.registry.rules import Addition
from replication.copies.messages import PushWait

_INLINE_BYTES = 64 * 1024  # Up to this size, parsing on the event loop is faster than handing off to a thread.
_MAX_ATTEMPTS = 5  # For a tag that other clients keep moving, and for staged parts that other pushes evict.
_MAX_CHECKED_ENTRIES = 100  # Of an index, for blocks. The check of a pull covers all of them.
_MAX_CONCURRENT_STAGING = 2  # Multi-part manifests per gateway. The state holds 64 MiB of parts across all gateways.
_MAX_SIMPLE_VALUES = 100_000  # A manifest with more values than this can take up to 100 MB while it is being pushed.
_MAX_CONCURRENT_COMPLEX = 1
_LOOKUP_BATCH = 1000  # References per read transaction, which blocks the event loop.
_LATE_SECONDS = 10.0  # After waiting longer than this for copies, a push no longer overwrites a tag that has moved.


@dataclass(frozen=True, slots=True)
class ManifestPush:
    """A manifest push request.

    `media_type` is empty if the request has no Content-Type. `digest` is the digest that the client specified, or None
    for a push by tag. `condition` applies to the tags, and a condition that is not static allows only one tag. `client`
    is the key for per-client limits. `cancel_on_disconnect` ends its block with an error if the client leaves.
    `sparse` allows an index with missing child manifests, whatever the configuration. `require_delete`
    is called if the push takes something away from an existing image, and raises if the client may not do that.
    Without `waits_by_default`, the push waits only for copies that a rule requires. With `avoids_blocks`, it
    moves no existing tag to a blocked image. `until_batch` is awaited just before the proposal.
    """

    content: bytes
    media_type: str
    digest: Digest | None
    tags: tuple[Tag, ...]
    condition: Condition = UNCONDITIONAL
    client: str = ""
    cancel_on_disconnect: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
    sparse: bool = False
    require_delete: Callable[[], None] | None = None
    waits_by_default: bool = True
    avoids_blocks: bool = False
    until_batch: Callable[[], Awaitable[None]] | None = None


@dataclass(frozen=True, slots=True)
class ManifestPushResult:
    """A manifest that has been committed and is visible. `warning` is that of `PushCopies`."""

    digest: Digest
    subject: Digest | None
    warning: str = ""


class PushCopies(NamedTuple):
    """The copies that stores have confirmed and the log lacks. `warning` says why a blob has no second one.

    `regions` have a store with all of the blobs.
    """

    unrecorded: tuple[tuple[Digest, StoreId], ...] = ()
    warning: str = ""
    regions: tuple[str, ...] = ()

    def records(self, applied_index: int) -> list[BlobCopy]:
        """Return the records of the copies, given the index of the entry that has put the blobs into an image."""
        return [BlobCopy(digest, store, applied_index) for digest, store in self.unrecorded]


class CopyWaiter(Protocol):
    """The component that makes a push wait for copies of its blobs in other stores."""

    async def ensure_copies(
        self,
        repository: RepositoryName,
        push: ManifestPush,
        facts: ManifestFacts,
        wait: PushWait,
        pending: Sequence[PendingBlob],
    ) -> PushCopies:
        """Wait until all blobs that the manifest references have their copies. `pending` has the unrecorded ones.

        Raises:
            NodeBusy: other pushes have used up the capacity for copies during the whole hold.
            WriteQuorumNotMet: too few regions stored the blobs in time, although a rule requires that.
            InvalidManifest: the manifest references too many blobs for such a rule.
        """


class _Lookup(NamedTuple):
    """The state that a push depends on, read in one transaction.

    `facts` has every child classified as a blob or a manifest. `missing` lists references that are not in the
    repository. `size_mismatches` has the actual sizes of references whose declared size is wrong. `current` is the
    tag's target, if the condition is not static. `wait` is set if the push waits for copies.
    `absent` lists the references that may be pending at one of the `holders` of intents, including optional ones.
    """

    facts: ManifestFacts
    missing: list[Digest]
    size_mismatches: dict[Digest, int]
    current: Digest | None
    wait: PushWait | None
    absent: list[Digest]
    holders: list[AskedMember]


class ManifestPusher:
    """The manifest push logic of one gateway.

    `sparse` allows indexes with missing child manifests. `durability` is None on a standalone node.
    """

    def __init__(  # noqa: PLR0913
        self,
        views: StateReader,
        consistency: Consistency,
        proposer: Proposer,
        *,
        checks: ContentChecks,
        intents: IntentLookup,
        sparse: bool,
        durability: CopyWaiter | None,
        reachable: ReachableBlobs,
        writes: Backlog,
        recorder: CopyRecorder,
    ) -> None:
        self._views = views
        self._consistency = consistency
        self._proposer = proposer
        self._checks = checks
        self._intents = intents
        self._sparse = sparse
        self._durability = durability
        self._reachable = reachable
        self._writes = writes
        self._recorder = recorder
        self._staging = FairQueue(_MAX_CONCURRENT_STAGING)
        self._complex = FairQueue(_MAX_CONCURRENT_COMPLEX)

    async def push(self, repository: RepositoryName, push: ManifestPush) -> ManifestPushResult:
        """Validate a manifest, wait for any required copies, and commit it.

        `Registry.push_manifest` lists the errors.
        """
        is_simple = len(push.content) <= _MAX_SIMPLE_VALUES or complexity(push.content) <= _MAX_SIMPLE_VALUES
        try:
            async with nullcontext() if is_simple else _slot(self._complex):
                return await self._push(repository, push)
        except RuleViolated as error:
            raise RuleViolated(error.violation, self._views.read_blocking(ReadTxn.rules)) from None

    async def ensure_copies(self, repository: RepositoryName, blobs: tuple[Digest, ...], client: str) -> PushCopies:
        """Wait for the copies that a push of these blobs would wait for, as `CopyWaiter.ensure_copies` does."""
        facts = ManifestFacts(
            media_type="", artifact_type=None, subject=None, blobs=blobs, manifests=(), annotations=()
        )
        push = ManifestPush(b"", "", None, (), client=client)
        return await self._ensure_copies(repository, push, facts, await self._current_wait(repository), ())

    async def close(self) -> None:
        """Stop recording copies."""
        await self._recorder.aclose()

    async def _push(self, repository: RepositoryName, push: ManifestPush) -> ManifestPushResult:
        if len(push.content) <= _INLINE_BYTES:
            digest, parsed = _hash_and_parse(push)
        else:
            digest, parsed = await asyncio.to_thread(_hash_and_parse, push)

        if push.require_delete and await self._is_destructive(repository, push, digest, parsed.facts):
            push.require_delete()
        if push.tags and push.avoids_blocks:
            self._views.read_blocking(partial(self._require_not_blocked, repository, push.tags, digest, parsed.facts))

        is_plain = _is_small(parsed) and not (parsed.ambiguous or parsed.optional)
        blobs = parsed.facts.blobs if is_plain else ()
        records = await self._intents.records_for_manifest(repository, blobs, len(push.content))
        pending = tuple(record.pending for record in records)
        lookup = await self._look_up_all(repository, push, parsed, pending)
        await self._require_reachable(repository, lookup.facts, parsed.optional)
        with suppress(ManifestIncomplete):
            result = await self._commit(repository, push, digest, parsed, lookup, pending=pending)
            await self._intents.forget(records)
            return result

        lookup = await self._look_up_all(repository, push, parsed, ())  # The log lacked a blob.
        return await self._commit(repository, push, digest, parsed, lookup)

    async def _require_reachable(
        self, repository: RepositoryName, facts: ManifestFacts, optional: Collection[Digest]
    ) -> None:
        """Refuse an image that could not be pulled, such as one whose layer went to a region that has failed since."""
        skipped = set(optional)
        blobs = [blob for blob in facts.blobs if blob not in skipped]
        if facts.manifests:
            blobs += self._views.read_blocking(lambda txn: required_blobs(txn, repository, facts.manifests))
        await self._reachable.require(blobs)

    def _require_not_blocked(
        self, repository: RepositoryName, tags: Sequence[Tag], digest: Digest, facts: ManifestFacts, txn: ReadTxn
    ) -> None:
        """Keep a repeated CI job from undoing the rollback of a block. Raises ImageRefused."""
        reason = self._checks.why_not_move_tag(txn, repository, digest, *facts.manifests[:_MAX_CHECKED_ENTRIES])
        for tag in tags if reason else ():
            current = txn.resolve(repository, tag)
            if current and current.digest != digest:
                raise ImageRefused(f"{repository}:{tag} was not moved, because {reason}")

    async def _is_destructive(
        self, repository: RepositoryName, push: ManifestPush, digest: Digest, facts: ManifestFacts
    ) -> bool:
        """Return whether a push changes the type of a manifest, or drops signatures from one of cosign's tags."""
        if self._views.read_blocking(lambda txn: changes_media_type(txn, repository, digest, facts.media_type)):
            return True
        tags = list(filter(is_signature_tag, push.tags))
        if not tags:
            return False

        row = ManifestRow(content=0, media_type=facts.media_type, subject=facts.subject, pushed_ms=0, body=push.content)
        manifest = await asyncio.to_thread(inspect_manifest, digest, row)
        return await self._checks.read_local(
            lambda txn: any(drops_signatures(txn, repository, tag, manifest) for tag in tags)
        )

    async def _look_up_all(
        self, repository: RepositoryName, push: ManifestPush, parsed: ParsedManifest, pending: Sequence[PendingBlob]
    ) -> _Lookup:
        """Check all references, on the assumption that the `pending` records will be applied first."""
        tag = _conditional_tag(push)
        sparse = self._sparse or push.sparse
        if _is_small(parsed):
            sizes = {record.blob.digest: record.blob.size_bytes for record in pending}
            return await self._look_up(repository, parsed, tag, sparse, sizes)
        return await self._look_up_in_batches(repository, parsed, tag, sparse)

    async def _commit(
        self,
        repository: RepositoryName,
        push: ManifestPush,
        digest: Digest,
        parsed: ParsedManifest,
        lookup: _Lookup,
        *,
        pending: tuple[PendingBlob, ...] = (),
    ) -> ManifestPushResult:
        """Wait for the copies, and propose a manifest whose references have been checked."""
        is_required = lookup.wait is not None and lookup.wait.is_required
        previous_targets = list[Digest | None]()
        if is_required:
            previous_targets = await self._consistency.read(partial(_require_condition, repository, push, digest))
            blobs = {blob: parsed.sizes.get(blob, 0) for blob in lookup.facts.blobs[:_LOOKUP_BATCH]}
            addition = Addition(repository, dict.fromkeys(push.tags, digest), {digest: len(push.content)}, blobs)
            # A push that the state machine would refuse must not wait for copies.
            await self._checks.authorize_add(CONTINUATION.exempt(Exemption.MOVES_NO_BLOB_DATA), addition)

        copies = PushCopies()
        started_at = clock.monotonic()
        if lookup.wait:
            async with push.cancel_on_disconnect():
                copies = await self._ensure_copies(repository, push, lookup.facts, lookup.wait, pending)
        if push.until_batch:
            await push.until_batch()
        is_late = is_required and clock.monotonic() - started_at > _LATE_SECONDS

        command = PutManifest(
            repository=repository,
            digest=digest,
            size_bytes=len(push.content),
            content=push.content,
            facts=lookup.facts,
            tags=push.tags,
            sparse=self._sparse or push.sparse,
            pending=pending,
        )
        if self._may_carry_copies(command, copies):
            combined = _with_copies(command, copies)
            if len(split_manifest(combined)) == 1:
                command = combined
                copies = copies._replace(unrecorded=())

        if _conditional_tag(push):
            index = await self._put(command, push.condition, lookup.current)
        elif is_late and push.tags and push.condition == UNCONDITIONAL:
            index = await self._put_late(command, previous_targets)
        else:
            index = await self._propose(command.expecting(push.condition.expected(None)))

        if is_required:
            await record_copies(self._proposer, copies.records(index))
        else:
            self._recorder.add(copies.records(index))
        return ManifestPushResult(digest, parsed.facts.subject, copies.warning)

    def _may_carry_copies(self, command: PutManifest, copies: PushCopies) -> bool:
        is_small = command.size_bytes <= _INLINE_BYTES and len(copies.unrecorded) <= COPIES_PER_COMMAND
        if not (is_small and (copies.unrecorded or copies.regions)):
            return False
        return self._views.read_blocking(lambda txn: txn.cluster_version) >= PutCopiedManifest.since

    async def _look_up(
        self,
        repository: RepositoryName,
        parsed: ParsedManifest,
        tag: Tag | None,
        sparse: bool,
        pending: Mapping[Digest, int],
    ) -> _Lookup:
        """Check the manifest's references, and return the state that the push depends on."""
        find = partial(_find, repository=repository, parsed=parsed, tag=tag, sparse=sparse, pending=pending)
        needs_fresh_state = parsed.ambiguous or parsed.optional or tag
        lookup = None if needs_fresh_state else self._views.read_blocking(find)
        if lookup is None or lookup.missing:
            lookup = await self._read_with_pending(find)
        elif self._durability:  # The policy may have been replaced through another node.
            lookup = lookup._replace(wait=await self._current_wait(repository))

        if lookup.size_mismatches:  # Clients would reject the image when they pull it.
            digest, size_bytes = next(iter(lookup.size_mismatches.items()))
            raise InvalidManifest(
                f"the manifest declares {parsed.sizes[digest]} bytes for {digest}, but its actual size is {size_bytes}"
            )
        return lookup

    async def _read_with_pending(self, find: Callable[[ReadTxn], _Lookup]) -> _Lookup:
        """Make a linearizable lookup that includes every acknowledged blob, and raise if a reference is missing."""
        lookup = await self._consistency.read(find)

        async def read_again() -> bool:
            nonlocal lookup
            lookup = await self._consistency.read(find)
            return not lookup.absent

        # Between two reads, garbage collection can unlink a blob that has been uploaded again and is still pending.
        searched: set[Digest] = set()
        refusal = None
        while not searched.issuperset(lookup.absent):
            searched.update(lookup.absent)
            try:
                refusal = await self._intents.commit(lookup.holders, lookup.absent, read_again)
            except IntentHolderUnreachable:
                if lookup.missing:  # Otherwise only foreign layers are absent, which clients download elsewhere.
                    raise

        if lookup.missing:
            raise RuleViolated(refusal) if refusal else ManifestIncomplete(lookup.missing)
        return lookup

    async def _look_up_in_batches(
        self, repository: RepositoryName, parsed: ParsedManifest, tag: Tag | None, sparse: bool
    ) -> _Lookup:
        lookups = []
        for batch in _batches(parsed):
            lookups.append(await self._look_up(repository, batch, tag, sparse, {}))
            await asyncio.sleep(0)

        blobs = tuple(dict.fromkeys(chain.from_iterable(lookup.facts.blobs for lookup in lookups)))
        manifests = tuple(chain.from_iterable(lookup.facts.manifests for lookup in lookups))
        return lookups[-1]._replace(facts=replace(parsed.facts, blobs=blobs, manifests=manifests))

    async def _current_wait(self, repository: RepositoryName) -> PushWait | None:
        (wait,) = await self._consistency.read(lambda txn: (push_wait(txn, repository),))
        return wait

    async def _ensure_copies(
        self,
        repository: RepositoryName,
        push: ManifestPush,
        facts: ManifestFacts,
        wait: PushWait | None,
        pending: Sequence[PendingBlob],
    ) -> PushCopies:
        """Wait for the copies, and repeat if a rule has come to require others in the meantime.

        The push must satisfy the latest policy, because the policy may have been changed to prepare for removing a
        region.
        """
        copies = PushCopies()
        while wait and (wait.is_required or push.waits_by_default):
            if self._durability is None:
                raise WriteQuorumNotMet(
                    wait.copies,
                    "the replication policy requires copies in other regions, but this node is not in a cluster",
                )

            copies = await self._durability.ensure_copies(repository, push, facts, wait, pending)
            latest = await self._current_wait(repository)
            wait = latest if latest and latest.is_required and latest != wait else None
        return copies

    async def _put(self, command: PutManifest, condition: Condition, current: Digest | None) -> int:
        """Move a tag if its current target satisfies the condition, and return the log index.

        `current` is the target that was last read.
        """
        for _ in range(_MAX_ATTEMPTS):
            if current != command.digest and not condition.holds(current):
                raise TagConflict(current)
            try:
                return await self._propose(command.expecting(condition.expected(current)))
            except TagConflict as conflict:  # The tag moved after it was read. The error has its new target.
                current = conflict.current
        raise OutcomeUnknown("cannot update the tag: other clients keep moving it")

    async def _put_late(self, command: PutManifest, previous_targets: list[Digest | None]) -> int:
        """Commit a push that waited a long time for copies, without overwriting tags that have moved since.

        The client may have given up long ago. If all tags had the same target, the state machine checks this
        atomically. If they had different targets it cannot, so they are read just before the proposal.
        """
        tag_moved_error = OutcomeUnknown("a tag was moved while the push was waiting for copies in other regions")
        if len({*previous_targets}) > 1:
            targets = await self._consistency.read(partial(_resolve_tags, command.repository, command.tags))
            for current, previous in zip(targets, previous_targets, strict=True):
                if current not in (previous, command.digest):
                    raise tag_moved_error
        else:
            command = command.expecting(previous_targets[0] or ABSENT)

        try:
            return await self._propose(command)
        except TagConflict as error:
            raise tag_moved_error from error

    async def _propose(self, command: PutManifest) -> int:
        *parts, last = split_manifest(command)
        if not parts:
            with self._writes.item():
                return (await propose_or_raise(self._proposer, last)).index

        async with _slot(self._staging):
            for _ in range(_MAX_ATTEMPTS):
                await self._stage(parts)
                outcome = await self._proposer.propose(last)
                if outcome.status is ResultStatus.DONE:
                    return outcome.index
                if outcome.reason is not ResultReason.STAGE_INCOMPLETE:
                    raise error_for_result(command, outcome)
        raise OutcomeUnknown("the manifest's staged parts repeatedly expired before it could be committed")

    async def _stage(self, parts: Sequence[Command]) -> None:
        async with task_group() as group:
            for part in parts:
                group.create_task(propose_or_raise(self._proposer, part))


def _with_copies(command: PutManifest, copies: PushCopies) -> PutCopiedManifest:
    """Return the one entry of a push. The rules decide when an index is replicated, so its tags are reported later."""
    digests = defaultdict[StoreId, list[Digest]](list)
    for digest, store in copies.unrecorded:
        digests[store].append(digest)
    stored = tuple(StoredCopies(store, tuple(blobs)) for store, blobs in digests.items())
    return PutCopiedManifest(
        **asdict(command), copies=stored, regions=() if command.facts.manifests else copies.regions
    )


def _slot(slots: FairQueue) -> AbstractAsyncContextManager[None]:
    """Limit the concurrent pushes of large manifests, which use much memory and evict each other's staged parts."""
    refusal = NodeBusy("too many large manifests are being pushed at once. Retry shortly.")
    return turn_within_hold(slots, current_actor.get().share, refusal)


def _conditional_tag(push: ManifestPush) -> Tag | None:
    """Return the tag whose current target the push's condition needs, if there is one."""
    return None if push.condition.is_static or not push.tags else push.tags[0]


def _is_small(parsed: ParsedManifest) -> bool:
    return len(parsed.sizes) + len(parsed.optional) <= _LOOKUP_BATCH


def _find(
    txn: ReadTxn,
    *,
    repository: RepositoryName,
    parsed: ParsedManifest,
    tag: Tag | None,
    sparse: bool,
    pending: Mapping[Digest, int],
) -> _Lookup:
    facts = _classify_children(txn, repository, parsed)
    recorded = [blob for blob in facts.blobs if blob not in pending]  # Reading the others would wait for the log.
    missing, sizes = txn.check_references(repository, recorded, facts.manifests)
    sizes |= pending

    may_be_blobs = (*facts.blobs, *parsed.ambiguous.intersection(facts.manifests), *parsed.optional)
    absent = [digest for digest in dict.fromkeys(may_be_blobs) if digest not in sizes]
    holders = holders_of(txn, repository) if absent else []
    if sparse:
        children = set(facts.manifests)
        missing = [digest for digest in missing if digest not in children]

    size_mismatches = {digest: size for digest, size in sizes.items() if parsed.sizes.get(digest, size) != size}
    view = txn.resolve(repository, tag) if tag else None
    current = view.digest if view else None
    return _Lookup(facts, missing, size_mismatches, current, push_wait(txn, repository), absent, holders)


def _batches(parsed: ParsedManifest) -> Iterator[ParsedManifest]:
    """Split a manifest into parts that each have up to _LOOKUP_BATCH references of each kind."""
    facts = parsed.facts
    for start in range(0, max(len(facts.blobs), len(facts.manifests), len(parsed.optional)), _LOOKUP_BATCH):
        part = slice(start, start + _LOOKUP_BATCH)
        batch = replace(facts, blobs=facts.blobs[part], manifests=facts.manifests[part])
        yield ParsedManifest(batch, parsed.sizes, parsed.ambiguous, parsed.optional[part])


def _require_condition(
    repository: RepositoryName, push: ManifestPush, digest: Digest, txn: ReadTxn
) -> list[Digest | None]:
    """Check the push's condition on every tag, and return the tags' current targets.

    This avoids making copies for a push that will be rejected.

    Raises:
        TagConflict: a tag does not satisfy the condition.
    """
    targets = _resolve_tags(repository, push.tags, txn)
    for current in targets:
        if current != digest and not push.condition.holds(current):
            raise TagConflict(current)
    return targets


def _resolve_tags(repository: RepositoryName, tags: Sequence[Tag], txn: ReadTxn) -> list[Digest | None]:
    views = (txn.resolve(repository, tag) for tag in tags)
    return [view.digest if view else None for view in views]


def _classify_children(txn: ReadTxn, repository: RepositoryName, parsed: ParsedManifest) -> ManifestFacts:
    """Decide which of the manifest's references count as blobs.

    An ambiguous child counts as a blob if the repository has it as a blob but not as a manifest. An optional blob
    counts if the repository has it. An opaque manifest also references the manifests whose digests it contains.
    """
    facts = parsed.facts
    if not (parsed.ambiguous or parsed.optional):
        return facts

    missing = set(txn.missing(repository, parsed.optional, ()))
    optional = (digest for digest in parsed.optional if digest not in missing)

    absent = set(txn.missing(repository, (), facts.manifests)) & parsed.ambiguous
    blobs = absent - set(txn.missing(repository, tuple(absent), ()))
    blob_children = [child for child in facts.manifests if child in blobs]

    mentioned = parsed.optional if is_opaque(facts.media_type) else ()
    not_manifests = blobs.union(txn.missing(repository, (), mentioned))
    return replace(
        facts,
        blobs=tuple(dict.fromkeys((*facts.blobs, *optional, *blob_children))),
        manifests=tuple(child for child in (*facts.manifests, *mentioned) if child not in not_manifests),
    )


def _hash_and_parse(push: ManifestPush) -> tuple[Digest, ParsedManifest]:
    """Verify the manifest's digest, and return the digest and the parsed manifest."""
    algorithm = push.digest.algorithm if push.digest else "sha256"
    actual = Digest(algorithm, hashlib.new(algorithm, push.content).hexdigest())
    if push.digest and actual != push.digest:
        raise ManifestDigestMismatch(push.digest, actual)
    return actual, parse_manifest(push.content, push.media_type)
