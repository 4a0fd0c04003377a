"""Hypothesis strategies for any valid command, envelope or result, with the whole range of values in each field.

Names are often those of `tests.support.consensus.strategies`, so that a command can follow one of its logs and find
something to act on.
"""

from __future__ import annotations

from typing import Any, get_args

from hypothesis import strategies as st
from msgspec.structs import asdict, replace

from consensus.model.manifest import MAX_INTEGER, MAX_MANIFEST_BYTES, ManifestFacts
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.model.parts import MIN_MULTIPART_BYTES, PART_BYTES, part_count
from consensus.model.rules import PIN_KIND, QUOTA_KIND, TAG_RULE_KIND, Violation
from consensus.state.commands.base import (
    MAX_TIME_MS,
    Actor,
    Command,
    CommandResult,
    Envelope,
    ResultReason,
    ResultStatus,
)
from consensus.state.commands.blobs import (
    MAX_BLOB_BYTES,
    BlobCopy,
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    MountBlob,
    RecordBlobs,
    RecordCopies,
    SweepBlobs,
)
from consensus.state.commands.cluster import (
    AddLeaseHolder,
    CheckState,
    RaiseClusterVersion,
    RegisterProposer,
    RemoveLeaseHolder,
)
from consensus.state.commands.drills import DrillEventItem, RecordDrill
from consensus.state.commands.events import DeliveryAttempt, MoveWebhookCursor, RecordDeliveries, SaveCursor, TrimEvents
from consensus.state.commands.images import (
    DeleteImage,
    LastPull,
    PromoteImages,
    Promotion,
    PurgeImages,
    RecordPulls,
    RecordReplicated,
    RemovalStep,
    RemoveImages,
    RestoreImages,
    TaggedImage,
)
from consensus.state.commands.intents import EndIntents, OpenIntent, PendingBlob, RecordFirstBlob, RecordPendingBlobs
from consensus.state.commands.manifests import (
    MAX_PARTS,
    BlockImage,
    DeleteManifest,
    DeleteTag,
    ExpireManifests,
    MoveTags,
    PutCopiedManifest,
    PutManifest,
    PutStagedManifest,
    StageContent,
    StoredCopies,
    TagMove,
)
from consensus.state.commands.repositories import (
    DeleteRepository,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.commands.scans import (
    AssignJobs,
    FinishJob,
    Job,
    JobKind,
    JobPriority,
    Notice,
    NoticeType,
    RecordMatches,
    RecordNotices,
)
from consensus.state.commands.usage import MAX_AMOUNT, RecordUsage, TrimUsage, UsageCount, UsageKind
from tests.support.consensus import strategies
from tests.support.content import typed_digest


def short_tuples(values: st.SearchStrategy[Any], min_size: int = 0) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.lists(values, min_size=min_size, max_size=4).map(tuple)


def up_to(maximum: int) -> st.SearchStrategy[int]:
    return st.sampled_from([0, maximum]) | st.integers(0, maximum)


def with_matching_content(command: PutManifest) -> PutManifest:
    content = command.content or b""
    return replace(command, digest=typed_digest(content), size_bytes=len(content), content=content)


DIGESTS = st.one_of(
    strategies.DIGEST,
    strategies.BLOB,
    st.binary(min_size=32, max_size=32).map(lambda raw: Digest("sha256", raw.hex())),
    st.binary(min_size=64, max_size=64).map(lambda raw: Digest("sha512", raw.hex())),
)
REPOSITORIES = strategies.REPOSITORIES | st.from_regex(r"\A[a-z0-9]{1,9}([._-][a-z0-9]{1,9})?(/[a-z]{1,9}){0,3}\Z").map(
    RepositoryName.parse
)
TAGS = strategies.ANY_TAG | st.from_regex(r"\A[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}\Z").map(Tag.parse)
STORES = strategies.STORES | st.binary(min_size=16, max_size=16).map(lambda raw: StoreId(raw.hex()))
COUNTS = up_to(MAX_INTEGER)
IDS = st.integers(1, 2) | COUNTS
TIMES = up_to(MAX_TIME_MS)
LABELS = st.text(st.characters(min_codepoint=32, max_codepoint=126), min_size=1, max_size=255)
OPTIONAL_LABELS = st.just("") | LABELS
TEXT = st.text(st.characters(exclude_categories=["Cs"]), max_size=40)
FACTS = st.builds(
    ManifestFacts,
    media_type=st.sampled_from(["application/vnd.oci.image.manifest.v1+json", "text/plain", "a/b"]),
    artifact_type=st.none() | LABELS,
    subject=st.none() | DIGESTS,
    blobs=st.just(()) | short_tuples(DIGESTS),
    manifests=short_tuples(DIGESTS),
    annotations=short_tuples(st.tuples(TEXT, TEXT)),
)
PUTS = st.builds(
    PutManifest,
    repository=REPOSITORIES,
    digest=DIGESTS,
    size_bytes=up_to(MAX_MANIFEST_BYTES),
    content=st.none() | st.sampled_from(strategies.CONTENTS[:-1]) | st.binary(max_size=200),
    facts=FACTS,
    tags=short_tuples(TAGS),
    expected=st.none() | DIGESTS,
    sparse=st.booleans(),
    create_only=st.booleans(),
)
BLOBS = st.one_of(
    st.builds(BlobDescriptor, DIGESTS, up_to(MAX_BLOB_BYTES)),
    st.integers(MIN_MULTIPART_BYTES, 50 * PART_BYTES).flatmap(
        lambda size: st.builds(
            BlobDescriptor,
            DIGESTS,
            st.just(size),
            st.binary(min_size=16, max_size=16).map(lambda part: part * part_count(size)),
        )
    ),
)
STAGES = st.integers(1, MAX_PARTS).flatmap(
    lambda parts: st.builds(
        StageContent,
        REPOSITORIES,
        DIGESTS,
        part=st.integers(0, parts - 1),
        parts=st.just(parts),
        content=st.binary(min_size=1, max_size=200),
    )
)
MOVES = st.builds(TagMove, REPOSITORIES, TAGS, st.none() | DIGESTS, st.none() | DIGESTS)
STEPS = short_tuples(st.builds(RemovalStep, st.none() | TAGS, DIGESTS))
USAGE_COUNTS = st.builds(
    UsageCount, up_to(30_000), st.sampled_from(UsageKind), LABELS, LABELS, LABELS, up_to(MAX_AMOUNT)
)
PROMOTIONS = st.builds(Promotion, REPOSITORIES, DIGESTS, REPOSITORIES, short_tuples(TAGS))
KINDS = st.sampled_from([TAG_RULE_KIND, QUOTA_KIND, PIN_KIND]) | LABELS
WRITES = st.builds(
    ResourceWrite, KINDS, LABELS, st.none() | st.binary(max_size=50), st.none() | COUNTS, OPTIONAL_LABELS
)
ATTEMPTS = st.builds(
    DeliveryAttempt, TIMES, COUNTS, OPTIONAL_LABELS, TEXT, COUNTS, OPTIONAL_LABELS, COUNTS, OPTIONAL_LABELS
)
JOBS = st.builds(Job, st.sampled_from(JobKind), REPOSITORIES, DIGESTS, OPTIONAL_LABELS)
BODIES, PACKAGES = st.binary(max_size=50), st.sampled_from(["pkg:pypi/a@1", "pkg:npm/b@2"])
NOTICES = short_tuples(
    st.builds(
        Notice,
        st.sampled_from(get_args(NoticeType)),
        OPTIONAL_LABELS,
        st.none() | REPOSITORIES,
        st.none() | DIGESTS,
        OPTIONAL_LABELS,
        st.none() | REPOSITORIES,
    )
)
INTENTS = st.sampled_from(["1" * 32, "2" * 32])
PENDING_BLOBS = st.builds(PendingBlob, INTENTS, COUNTS, REPOSITORIES, STORES, BLOBS, st.none() | REPOSITORIES)
_FIELDS: dict[type[Command], tuple[st.SearchStrategy[Any], ...]] = {
    RegisterProposer: (LABELS,),
    RecordBlobs: (REPOSITORIES, STORES, short_tuples(BLOBS, min_size=1), st.booleans()),
    MountBlob: (REPOSITORIES, DIGESTS, st.none() | REPOSITORIES, st.none() | COUNTS),
    OpenIntent: (INTENTS, REPOSITORIES, LABELS, STORES),
    EndIntents: (short_tuples(INTENTS),),
    RecordPendingBlobs: (short_tuples(PENDING_BLOBS, min_size=1),),
    RecordCopies: (short_tuples(st.builds(BlobCopy, DIGESTS, STORES, COUNTS)),),
    PutStagedManifest: (REPOSITORIES, DIGESTS),
    DeleteTag: (REPOSITORIES, TAGS, st.none() | DIGESTS),
    DeleteManifest: (REPOSITORIES, DIGESTS),
    DeleteBlob: (REPOSITORIES, DIGESTS),
    MoveTags: (short_tuples(MOVES), LABELS, st.booleans()),
    DeleteImage: (REPOSITORIES, DIGESTS, short_tuples(TAGS)),
    RemoveImages: (REPOSITORIES, STEPS, COUNTS, TIMES, COUNTS, LABELS),
    RestoreImages: (REPOSITORIES, STEPS, LABELS, st.booleans()),
    PurgeImages: (REPOSITORIES, STEPS, short_tuples(DIGESTS), st.booleans()),
    RecordPulls: (short_tuples(st.builds(LastPull, REPOSITORIES, DIGESTS, TIMES)),),
    RecordUsage: (LABELS, COUNTS, LABELS, LABELS, LABELS, TIMES, TIMES, short_tuples(USAGE_COUNTS)),
    TrimUsage: (up_to(30_000), short_tuples(LABELS)),
    PromoteImages: (short_tuples(PROMOTIONS), COUNTS, st.booleans()),
    RenameRepository: (
        REPOSITORIES,
        IDS,
        REPOSITORIES,
        COUNTS,
        short_tuples(KINDS),
        COUNTS,
        short_tuples(KINDS),
    ),
    DeleteRepository: (REPOSITORIES, IDS),
    RestoreRepository: (REPOSITORIES, IDS, st.booleans()),
    DescribeRepository: (REPOSITORIES, st.none() | TEXT, st.none() | TEXT),
    AddLeaseHolder: (LABELS,),
    RemoveLeaseHolder: (LABELS,),
    WriteResources: (short_tuples(WRITES), st.dictionaries(LABELS, COUNTS, max_size=1)),
    BlockImage: (st.builds(WriteResources, short_tuples(WRITES)), st.builds(MoveTags, short_tuples(MOVES), LABELS)),
    RecordDrill: (
        st.none() | WRITES | st.builds(ResourceWrite, st.just("DrillRun"), LABELS, st.binary(max_size=8)),
        short_tuples(st.builds(DrillEventItem, st.just("drill.finished"), LABELS, LABELS, LABELS, DIGESTS)),
    ),
    MarkBlobs: (REPOSITORIES, short_tuples(DIGESTS), COUNTS),
    SweepBlobs: (REPOSITORIES, short_tuples(DIGESTS), TIMES),
    DropBlobLocations: (STORES, short_tuples(DIGESTS), st.booleans()),
    ExpireManifests: (TIMES, COUNTS),
    TrimEvents: (COUNTS, COUNTS),
    SaveCursor: (LABELS, COUNTS),
    RecordDeliveries: (LABELS, COUNTS, COUNTS, short_tuples(ATTEMPTS)),
    MoveWebhookCursor: (LABELS, COUNTS),
    RecordReplicated: (short_tuples(st.builds(TaggedImage, REPOSITORIES, TAGS, DIGESTS)),),
    AssignJobs: (short_tuples(st.tuples(JOBS, LABELS)), st.sampled_from(JobPriority), st.none() | LABELS),
    FinishJob: (JOBS, st.none() | BODIES, short_tuples(PACKAGES), NOTICES),
    RecordMatches: (short_tuples(st.tuples(PACKAGES, BODIES)), COUNTS, st.booleans(), OPTIONAL_LABELS),
    RecordNotices: (NOTICES,),
    RaiseClusterVersion: (COUNTS,),
    CheckState: (),
}
_FIRST_BLOBS = st.builds(RecordBlobs, *_FIELDS[RecordBlobs]) | st.builds(MountBlob, *_FIELDS[MountBlob])
COMMAND_STRATEGIES: dict[type[Command], st.SearchStrategy[Command]] = {
    StageContent: STAGES,
    RecordFirstBlob: st.builds(RecordFirstBlob, _FIRST_BLOBS, INTENTS, LABELS, STORES),
    PutManifest: PUTS | PUTS.map(with_matching_content),
    PutCopiedManifest: st.builds(
        lambda put, copies, regions: PutCopiedManifest(**asdict(put), copies=tuple(copies), regions=tuple(regions)),
        PUTS.map(with_matching_content),
        st.lists(st.builds(StoredCopies, STORES, st.tuples(DIGESTS)), max_size=2),
        st.lists(LABELS, max_size=2),
    ),
    **{command_type: st.builds(command_type, *fields) for command_type, fields in _FIELDS.items()},
}
COMMANDS = st.one_of(*COMMAND_STRATEGIES.values())
ACTORS = st.builds(
    Actor,
    st.text(st.characters(min_codepoint=32, exclude_categories=["Cs"]), min_size=1, max_size=255),
    OPTIONAL_LABELS,
    st.booleans(),
)
ENVELOPES = st.builds(Envelope, COUNTS, COUNTS, COUNTS, TIMES, COMMANDS, ACTORS, OPTIONAL_LABELS)
_VIOLATION_KINDS = st.sampled_from(["move", "delete", "name", "bytes", "tags"])
VIOLATIONS = st.builds(Violation, _VIOLATION_KINDS, LABELS, OPTIONAL_LABELS, OPTIONAL_LABELS, COUNTS, COUNTS, COUNTS)
RESULTS = st.builds(
    CommandResult,
    status=st.sampled_from(ResultStatus),
    index=COUNTS,
    mod_index=COUNTS,
    reason=st.sampled_from(ResultReason),
    digests=short_tuples(DIGESTS),
    created=st.booleans(),
    tags=short_tuples(TAGS),
    violation=st.none() | VIOLATIONS,
)
