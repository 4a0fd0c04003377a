"""Hypothesis strategies for logs of commands.

They use two repositories, and a few tags, blobs and manifests that refer to each other, so that commands interact.
"""

from __future__ import annotations

import msgspec
from hypothesis import strategies as st
from msgspec.structs import replace

from consensus.log.port import Entry
from consensus.model.manifest import MAX_INTEGER, OCI_INDEX, OCI_MANIFEST, ManifestFacts
from consensus.model.names import RepositoryName, StoreId, Tag
from consensus.model.rules import PIN_KIND, QUOTA_KIND, SETTINGS_KIND, TAG_RULE_KIND
from consensus.state.commands.base import MAX_TIME_MS, SYSTEM, Actor, Command, Envelope
from consensus.state.commands.blobs import (
    BlobDescriptor,
    DeleteBlob,
    DropBlobLocations,
    MarkBlobs,
    MountBlob,
    RecordBlobs,
    SweepBlobs,
)
from consensus.state.commands.cluster import AddLeaseHolder, RaiseClusterVersion, RegisterProposer, RemoveLeaseHolder
from consensus.state.commands.codec import encode, encode_command, split_manifest
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.commands.images import (
    DeleteImage,
    LastPull,
    PromoteImages,
    Promotion,
    PurgeImages,
    RecordPulls,
    RemovalStep,
    RemoveImages,
    RestoreImages,
)
from consensus.state.commands.manifests import (
    ABSENT,
    DeleteManifest,
    DeleteTag,
    ExpireManifests,
    MoveTags,
    PutManifest,
    StageContent,
    TagMove,
)
from consensus.state.commands.repositories import (
    DeleteRepository,
    DescribeRepository,
    RenameRepository,
    RestoreRepository,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.version import MAX_CLUSTER_VERSION
from tests.support.consensus.commands import staged_put
from tests.support.consensus.policies import policies, write_policy
from tests.support.content import typed_digest

REPOSITORIES = st.sampled_from([RepositoryName("r"), RepositoryName("s")])
BLOBS = [BlobDescriptor(typed_digest(b"blob-%d" % number), number) for number in range(4)]
CONTENTS = [b"plain", b"layered", b"index", b"signature", b"signature of index", b"outer index", b"large" * 40_000]
DIGESTS = [typed_digest(content) for content in CONTENTS]
ARTIFACT = "application/vnd.example.artifact"
FACTS = {
    b"plain": ManifestFacts(OCI_MANIFEST, None, None, (), (), ()),
    b"layered": ManifestFacts(OCI_MANIFEST, None, None, (BLOBS[0].digest, BLOBS[1].digest), (), ()),
    b"index": ManifestFacts(OCI_INDEX, None, None, (), (DIGESTS[0], DIGESTS[1]), ()),
    b"signature": ManifestFacts(OCI_MANIFEST, ARTIFACT, DIGESTS[1], (BLOBS[2].digest,), (), (("k", "v"),)),
    b"signature of index": ManifestFacts(OCI_MANIFEST, None, DIGESTS[2], (), (), ()),
    b"outer index": ManifestFacts(OCI_INDEX, None, None, (), (DIGESTS[2], DIGESTS[0]), ()),
    b"large" * 40_000: ManifestFacts(OCI_INDEX, None, DIGESTS[0], (BLOBS[3].digest,), (DIGESTS[0],), ()),
}
OPAQUE = ManifestFacts("application/octet-stream", None, None, (), (), ())
TAGS = st.sampled_from([Tag("latest"), Tag("v1")])
STORES = st.sampled_from([StoreId("a" * 32), StoreId("b" * 32)])
MEMBERS = st.sampled_from(["eu", "us"])
ACTORS = st.sampled_from([SYSTEM, Actor("anonymous", "127.0.0.1"), Actor("Zoë", "::1")])
MAX_OPERATIONS = 40


@st.composite
def puts(draw: st.DrawFn) -> tuple[Command, ...]:
    content = draw(st.sampled_from(CONTENTS))
    tags = draw(st.lists(TAGS, max_size=2, unique=True))
    whole = PutManifest(
        repository=draw(REPOSITORIES),
        digest=typed_digest(content),
        size_bytes=len(content),
        content=content,
        facts=draw(st.sampled_from([FACTS[content], FACTS[content], FACTS[content], OPAQUE])),
        tags=tuple(tags),
        sparse=draw(st.booleans()),
    ).expecting(draw(st.sampled_from([None, None, ABSENT, *DIGESTS])))
    commands = split_manifest(whole)
    if not whole.sparse and draw(st.booleans()):
        commands = (*commands[:-1], *staged_put(whole.repository, encode_command(commands[-1])))
    return tuple(command for command in commands if draw(st.integers(0, 9)))  # Some parts are lost.


DIGEST = st.sampled_from(DIGESTS)
BLOB = st.sampled_from([blob.digest for blob in BLOBS])
SOME_BLOBS = st.lists(BLOB, max_size=5).map(tuple)
RECORDS = st.builds(
    RecordBlobs,
    REPOSITORIES,
    STORES,
    st.lists(st.sampled_from(BLOBS), min_size=1, max_size=4).map(tuple),
    st.booleans(),
)
INCONSISTENT_COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(RecordBlobs, REPOSITORIES, STORES, BLOB.map(lambda digest: (BlobDescriptor(digest, 99),))),
    st.builds(
        PutManifest,
        REPOSITORIES,
        DIGEST,
        st.just(3),
        st.just(b"lie"),
        st.just(OPAQUE),
        st.just(()),
        st.none(),
        st.booleans(),
    ),
    st.builds(StageContent, REPOSITORIES, DIGEST, st.just(0), st.sampled_from([1, 3]), st.just(b"lie")),
)
CUTOFFS_MS = st.sampled_from([0, 5_000, 10**12])
INDEXES = st.integers(0, 2 * MAX_OPERATIONS)
VERSIONS = st.just(0) | INDEXES  # A resource or kind that has never been written has version 0.
MOVES = st.builds(TagMove, REPOSITORIES, TAGS, st.none() | DIGEST, st.none() | DIGEST)
# The specs are valid for their kinds, as they are when a proposer has validated them.
WRITES = st.sampled_from(
    [
        ("ReplicationRule", "images", b'{"mode":"prefetch","repositories":["r"]}'),
        ("ReplicationRule", "other", b'{"mode":"prefetch","repositories":["s"]}'),
        ("ReplicationRule", "other", b'{"mode":"prefetch","repositories":["**"]}'),
        (SETTINGS_KIND, "default", b'{"history":{"max_events":1}}'),
    ]
).flatmap(
    lambda row: st.builds(
        ResourceWrite,
        st.just(row[0]),
        st.just(row[1]),
        st.sampled_from([row[2], None]),
        st.none() | VERSIONS,
        st.sampled_from(["", "team"]),
    )
)


@st.composite
def rollbacks(draw: st.DrawFn) -> tuple[Command, ...]:
    """Generate the push, deletion and restoration of an image, which independent commands would rarely add up to."""
    repository, tag = draw(REPOSITORIES), draw(TAGS)
    contents = draw(st.sampled_from([CONTENTS[:1], CONTENTS[1:2], CONTENTS[:3], CONTENTS[3:4]]))
    pushes = [
        PutManifest(repository, typed_digest(content), len(content), content, FACTS[content], (tag,))
        for content in contents
    ]
    deletions = [DeleteManifest(repository, push.digest) for push in pushes]
    blobs = tuple(blob.digest for blob in BLOBS)
    obstacles: list[tuple[Command, ...]] = [
        (ExpireManifests(10**12 - draw(st.integers(0, 1)), 0),),
        (MarkBlobs(repository, blobs, MAX_INTEGER), SweepBlobs(repository, blobs, 10**12)),
        (DeleteBlob(repository, draw(BLOB)),),
        (pushes[0],),
    ]
    interference = [command for group in draw(st.lists(st.sampled_from(obstacles), max_size=2)) for command in group]
    restore = MoveTags((TagMove(repository, tag, None, pushes[-1].digest),), "rollback", draw(st.booleans()))
    return RecordBlobs(repository, draw(STORES), tuple(BLOBS)), *pushes, *deletions, *interference, restore


@st.composite
def races(draw: st.DrawFn) -> tuple[Command, ...]:
    """Generate the push of nested indexes, and then a race between tagging them and deleting their descendants."""
    repository, tag = draw(REPOSITORIES), draw(TAGS)
    pushes = [
        PutManifest(repository, typed_digest(content), len(content), content, FACTS[content], ())
        for content in (b"plain", b"layered", b"index", b"outer index")
    ]
    outer = pushes[-1]
    racing = [
        DeleteManifest(repository, DIGESTS[1]),
        replace(outer, tags=(tag,)),
        MoveTags((TagMove(repository, tag, None, outer.digest),), "rollback"),
        ExpireManifests(10**12, 0),
        DeleteManifest(repository, DIGESTS[2]),
    ]
    return RecordBlobs(repository, draw(STORES), tuple(BLOBS)), *pushes, *draw(st.permutations(racing))


# Two signature tags. Any manifest can be their target, so subjects and their attachments can form cycles.
ATTACHMENT_TAGS = (Tag(f"sha256-{DIGESTS[1].hex}.sig"), Tag(f"sha256-{DIGESTS[2].hex}"))
_ALL_TAGS = (Tag("latest"), Tag("v1"), *ATTACHMENT_TAGS)
ANY_TAG = st.sampled_from(_ALL_TAGS)
_SOME_TAGS = st.lists(ANY_TAG, max_size=2).map(tuple)
_EVERY_STEP = [RemovalStep(tag, digest) for tag in (*_ALL_TAGS, None) for digest in reversed(DIGESTS)]
_STEPS = st.one_of(
    st.lists(st.sampled_from(_EVERY_STEP), max_size=8).map(tuple),
    st.sets(DIGEST).map(lambda kept: tuple(step for step in _EVERY_STEP if step.digest not in kept)),
)
_GLOBS = st.sampled_from([["r"], ["s"], ["r", "s"], ["**"], ["r*", "?"]])
_RULE_SPECS = {
    QUOTA_KIND: st.fixed_dictionaries(
        {"max_repositories": st.just(9)}, optional={"max_bytes": st.integers(0, 70), "max_tags": st.integers(0, 5)}
    ),
    TAG_RULE_KIND: st.builds(
        lambda globs, fields: {"repositories": globs, **fields},
        _GLOBS,
        st.sampled_from(
            [
                {"immutable": ["*"]},
                {"immutable": ["v*"], "deny": ["latest"]},
                {"immutable": ["*"], "allow_move": True},
                {"immutable": ["*"], "allow_delete": True},
                {"deny": ["latest"]},
            ]
        ),
    ),
    PIN_KIND: st.fixed_dictionaries(
        {"repository": st.just("r"), "digest": DIGEST.map(str), "expires": st.just("1990-01-01T00:00:00Z")}
    ),
}


def rule_writes(kind: str) -> st.SearchStrategy[tuple[Command, ...]]:
    """Generate the creation, change or deletion of one of two resources of a kind that the state machine enforces."""
    specs = st.tuples(_RULE_SPECS[kind], st.integers(0, 4)).map(
        lambda drawn: msgspec.json.encode(drawn[0]) if drawn[1] < 4 else None
    )
    writes = st.builds(ResourceWrite, st.just(kind), st.sampled_from("rs"), specs)
    return writes.map(lambda write: (WriteResources((write,)),))


@st.composite
def signed_images(draw: st.DrawFn) -> tuple[Command, ...]:
    """Generate the push of an image or index with its signatures, and perhaps its deletion and its expiry."""
    repository, contents = draw(REPOSITORIES), CONTENTS[: draw(st.integers(4, 6))]
    pushes = [
        PutManifest(repository, typed_digest(content), len(content), content, FACTS[content], draw(_SOME_TAGS))
        for content in contents
    ]
    ending = [
        DeleteManifest(repository, DIGESTS[2]),
        DeleteManifest(repository, DIGESTS[1]),
        ExpireManifests(10**12, 0),
    ]
    return RecordBlobs(repository, draw(STORES), tuple(BLOBS)), *pushes, *ending[: draw(st.integers(0, 3))]


@st.composite
def repository_changes(draw: st.DrawFn) -> tuple[Command, ...]:
    """Generate renames, deletions, restores and descriptions. Each is tried with the ids that it is likely to need."""
    name, other = draw(st.permutations([RepositoryName("r"), RepositoryName("s")]))
    first_cursor = draw(st.integers(1, 15))
    unused = RepositoryName(f"{other}/renamed")
    steps: list[list[Command]] = [
        [DescribeRepository(other, "Zoë's", draw(st.sampled_from([None, "", "# Title"])))],
        [DeleteRepository(other, number) for number in (1, 2)],
        [RenameRepository(name, number, other) for number in (1, 2)],
        [RenameRepository(name, number, unused) for number in (1, 2)],
        [RenameRepository(unused, number, name) for number in (1, 2)],
        [RestoreRepository(other, cursor) for cursor in range(first_cursor, first_cursor + 4)],
    ]
    return tuple(command for step in steps if draw(st.integers(0, 3)) < 3 for command in step)


_PROMOTIONS = st.builds(Promotion, REPOSITORIES, DIGEST, REPOSITORIES, _SOME_TAGS)
_SPARSE = st.sampled_from([False, False, True])
_IMAGE_COMMANDS: st.SearchStrategy[Command] = st.one_of(
    st.builds(
        RemoveImages,
        REPOSITORIES,
        _STEPS,
        st.just(MAX_INTEGER) | INDEXES,
        st.just(MAX_TIME_MS) | CUTOFFS_MS,
        st.just(0),
        st.just("retention"),
    ),
    st.builds(DeleteImage, REPOSITORIES, DIGEST, _SOME_TAGS),
    st.builds(RestoreImages, REPOSITORIES, _STEPS, st.just("undo"), _SPARSE),
    st.builds(PurgeImages, REPOSITORIES, _STEPS, SOME_BLOBS, st.booleans()),
    st.builds(PromoteImages, st.lists(_PROMOTIONS, min_size=1, max_size=3).map(tuple), st.just(0), _SPARSE),
    st.builds(RecordPulls, st.lists(st.builds(LastPull, REPOSITORIES, DIGEST, CUTOFFS_MS), max_size=3).map(tuple)),
)
_IMAGE_OPERATIONS: list[st.SearchStrategy[tuple[Command, ...]]] = [
    *[signed_images()] * 2,
    *[repository_changes()] * 2,
    *[_IMAGE_COMMANDS.map(lambda command: (command,))] * 5,
    *map(rule_writes, (QUOTA_KIND, *_RULE_SPECS)),
]
COMMANDS: st.SearchStrategy[Command] = st.one_of(
    RECORDS,
    st.builds(MountBlob, REPOSITORIES, BLOB, st.none() | REPOSITORIES, VERSIONS),
    st.builds(MountBlob, REPOSITORIES, BLOB, st.none() | REPOSITORIES),
    st.builds(DeleteTag, REPOSITORIES, TAGS, st.none() | DIGEST),
    st.builds(DeleteManifest, REPOSITORIES, DIGEST),
    st.builds(DeleteBlob, REPOSITORIES, BLOB),
    st.builds(MoveTags, st.lists(MOVES, max_size=3).map(tuple), st.just("rollback"), st.booleans()),
    st.builds(AddLeaseHolder, MEMBERS),
    st.builds(RemoveLeaseHolder, MEMBERS),
    st.builds(
        WriteResources,
        st.lists(WRITES, max_size=3).map(tuple),
        st.dictionaries(st.just("ReplicationRule"), VERSIONS, max_size=1),
    ),
    policies().map(write_policy),
    st.builds(MarkBlobs, REPOSITORIES, SOME_BLOBS, INDEXES),
    st.builds(SweepBlobs, REPOSITORIES, SOME_BLOBS, CUTOFFS_MS),
    st.builds(DropBlobLocations, STORES, SOME_BLOBS, st.booleans()),
    st.builds(ExpireManifests, CUTOFFS_MS, VERSIONS),
    st.builds(TrimEvents, INDEXES, VERSIONS),
    st.builds(SaveCursor, st.sampled_from(["gc", "webhooks"]), INDEXES),
    st.builds(RaiseClusterVersion, st.integers(0, MAX_CLUSTER_VERSION)),
    st.just(RegisterProposer("late")),
    INCONSISTENT_COMMANDS,
)
_SINGLE_COMMANDS = COMMANDS.map(lambda command: (command,))
# `one_of` would ignore the repetitions that give the weights.
_OTHER_OPERATIONS = [puts()] * 4 + [_SINGLE_COMMANDS] * 12 + [rollbacks()] * 3 + [races()] * 2
OPERATIONS = st.sampled_from(_OTHER_OPERATIONS + _IMAGE_OPERATIONS).flatmap(lambda strategy: strategy)
MOSTLY_IMAGE_OPERATIONS = st.sampled_from(_IMAGE_OPERATIONS * 4 + _OTHER_OPERATIONS).flatmap(lambda strategy: strategy)


@st.composite
def logs(
    draw: st.DrawFn, operations: st.SearchStrategy[tuple[Command, ...]] = OPERATIONS, min_size: int = 0
) -> list[Entry]:
    """Generate a log that registers two proposers and then has any commands, duplicates, clock jumps and no-ops."""
    groups = draw(st.lists(operations, min_size=min_size, max_size=MAX_OPERATIONS))
    commands = [command for group in groups for command in group]
    payloads = [encode(Envelope(0, 0, 0, 5_000, RegisterProposer(name))) for name in ("one", "two")]
    sequences = {1: 0, 2: 0}
    for command in commands:
        time_ms = draw(st.sampled_from([0, 5_000, 30_000, 10**12]))
        if isinstance(command, RegisterProposer):
            payloads.append(encode(Envelope(0, 0, 0, time_ms, command)))
            continue
        proposer = draw(st.sampled_from([1, 1, 1, 2]))
        sequences[proposer] += 1
        acknowledged = max(0, sequences[proposer] - draw(st.integers(1, 6)))
        origin = draw(ACTORS), draw(MEMBERS)
        payloads.append(encode(Envelope(proposer, sequences[proposer], acknowledged, time_ms, command, *origin)))
        if draw(st.integers(0, 5)) == 0:
            payloads.append(draw(st.sampled_from(payloads)))
        if draw(st.integers(0, 9)) == 0:
            payloads.append(b"")
    return [Entry(index, payload, is_noop=not payload) for index, payload in enumerate(payloads, 1)]
