"""Fuzz targets and seeds for the decoders of untrusted bytes: manifests, log entries and peer messages.

Each `fuzz_*` function accepts any bytes, and raises an exception only if the decoder misbehaves.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec

from consensus.db.snapshot import SnapshotMeta
from consensus.errors import (
    DECODE_ERRORS,
    InvalidCommand,
    InvalidManifest,
    InvalidMessage,
    InvalidName,
    SnapshotDamaged,
)
from consensus.leases import messages
from consensus.model.manifest import (
    DOCKER_LIST,
    DOCKER_MANIFEST,
    OCI_ARTIFACT,
    OCI_INDEX,
    OCI_MANIFEST,
    is_opaque,
    parse_manifest,
)
from consensus.model.names import RepositoryName, Tag
from consensus.model.policy import (
    MIN_BYTES_PER_SECOND,
    BandwidthLimit,
    DurabilityRule,
    ReplicationPolicy,
    ReplicationRule,
    ResidencyRule,
)
from consensus.state.commands import codec
from consensus.state.commands.base import Actor, CommandResult, Envelope, ResultReason, ResultStatus
from consensus.state.commands.blobs import MountBlob
from consensus.state.commands.cluster import RaiseClusterVersion, RegisterProposer
from consensus.state.commands.events import SaveCursor, TrimEvents
from consensus.state.commands.manifests import ExpireManifests, MoveTags, PutManifest, StageContent, TagMove
from consensus.transport import frames
from consensus.transport.handshake import StreamRejected
from node.gateway.rc3_members import UploadAnnouncement
from node.schemas.replication import DigestsRequest, PolicyDraft
from replication.copies.messages import KeepRequest, UnrecordedBlob
from replication.peers.directory import PeerProtocolError
from replication.peers.inventory import InventoryPage
from tests.support.consensus.commands import record
from tests.support.consensus.policies import write_policy
from tests.support.content import numbered_digest
from tests.support.gateway.node import image, index

POLICY = ReplicationPolicy(
    rules=(ReplicationRule(name="all", repositories=("**",), regions=("us",)),),
    residency=(ResidencyRule(repositories=("team/**",), denied_regions=("ap",)),),
    limits=(BandwidthLimit(bytes_per_second=MIN_BYTES_PER_SECOND, sources=("eu",)),),
    durability=(DurabilityRule(repositories=("**",), copies=2, wait_on_push=True),),
)
PEER_REQUEST_TYPES = (
    DigestsRequest,
    UploadAnnouncement,
    KeepRequest,
    PolicyDraft,
)  # The JSON request bodies that members send to each other.
MEDIA_TYPES = (OCI_MANIFEST, OCI_INDEX, OCI_ARTIFACT, DOCKER_MANIFEST, DOCKER_LIST, "application/vnd.example.plain", "")
APP = RepositoryName("team/app")


# Manifests. The first byte of the input selects the media type that the client declares.


def fuzz_manifest(data: bytes) -> None:
    """Check that a manifest is either rejected or yields a command that survives encoding for the log."""
    selector, content = data[:1], data[1:]
    try:
        facts = parse_manifest(content, MEDIA_TYPES[sum(selector) % len(MEDIA_TYPES)]).facts
    except InvalidManifest, InvalidName:
        return
    assert facts.media_type.isprintable()  # The fast path copies it into a response header.
    put = PutManifest(APP, numbered_digest(0), len(content), None, facts, (Tag("v1"),), None, sparse=False)
    *parts, last = (codec.decode_command(codec.encode_command(command)) for command in codec.split_manifest(put))
    staged = b"".join(part.content for part in parts if isinstance(part, StageContent))
    assert (codec.decode_staged_put(staged) if staged else last) == put
    if not is_opaque(facts.media_type):
        with suppress(RecursionError):  # Python's own parser confirms that the content is JSON.
            json.loads(content, parse_int=str)


def manifest_seeds() -> Iterator[bytes]:
    """Yield one manifest of each kind, including optional fields."""
    optional_fields = {"annotations": {"k": "v"}, "artifactType": "a/b"}
    yield b"\0" + image(
        str(numbered_digest(1)),
        subject={"mediaType": "a/b", "digest": str(numbered_digest(2)), "size": 1},
        **optional_fields,
    )
    yield b"\1" + index(str(numbered_digest(1)), **optional_fields)
    yield b"\2" + msgspec.json.encode(
        {"blobs": [{"mediaType": "a/b", "digest": str(numbered_digest(1)), "size": 1}]} | optional_fields
    )
    yield b"\5" + b"plain"
    yield b"\6" + image(layers=[{"digest": "md5:00", "size": 1, "urls": ["u"]}], annotations={"k": "\ud800"})
    yield b"\0" + image(deep=None).replace(b"null", b"[" * 1100 + b"]" * 1100)


# Log entries


@dataclass(frozen=True, slots=True)
class WireFormat:
    """A decoder, its encoder, and the exceptions that the decoder may raise for invalid input."""

    decode: Callable[[bytes], object]
    encode: Callable[..., bytes]
    decode_errors: type[Exception] | tuple[type[Exception], ...]


LOG_FORMATS = (
    WireFormat(codec.decode, codec.encode, InvalidCommand),
    WireFormat(codec.decode_command, codec.encode_command, InvalidCommand),
    WireFormat(codec.decode_result, codec.encode_result, InvalidCommand),
)
PEER_FORMATS = (
    WireFormat(frames.decode, frames.encode, StreamRejected),
    WireFormat(messages.decode, messages.encode, InvalidMessage),
    WireFormat(InventoryPage.decode, InventoryPage.encode, PeerProtocolError),
    WireFormat(SnapshotMeta.decode, SnapshotMeta.encode, SnapshotDamaged),
    *(
        WireFormat(partial(msgspec.json.decode, type=request_type), msgspec.json.encode, DECODE_ERRORS)
        for request_type in PEER_REQUEST_TYPES
    ),
)


def fuzz_log_entry(data: bytes) -> None:
    """Check that the input is rejected or round-trips as an envelope, as a command and as a command result."""
    _check_round_trip(data, LOG_FORMATS)


def log_entry_seeds() -> Iterator[bytes]:
    """Yield encoded commands that cover each layout of fields, and one command result."""
    facts = parse_manifest(image(str(numbered_digest(1))), OCI_MANIFEST).facts
    commands = (
        RegisterProposer("gateway"),
        record(1),
        MountBlob(APP, numbered_digest(1), APP),
        StageContent(APP, numbered_digest(1), 0, 2, b"part"),
        PutManifest(APP, numbered_digest(1), 2, b"{}", facts, (Tag("v1"),), None, sparse=True),
        write_policy(POLICY),
        MoveTags((TagMove(APP, Tag("v1"), None, numbered_digest(1)),), "rollback"),
        ExpireManifests(1000, 0),
        TrimEvents(5, 0),
        SaveCursor("gc", 5),
        RaiseClusterVersion(2),
    )
    for command in commands:
        yield codec.encode(Envelope(1, 2, 1, 1000, command, Actor("user", "::1"), "eu"))
        yield codec.encode_command(command)
    yield codec.encode_result(
        CommandResult(ResultStatus.DONE, 5, 4, ResultReason.NONE, (numbered_digest(1),), created=True)
    )


# Peer messages


def fuzz_peer_message(data: bytes) -> None:
    """Check that the input is rejected or round-trips as each Raft, lease, replication and snapshot message."""
    with suppress(StreamRejected):
        if frames.is_heartbeat(data):
            return
    _check_round_trip(data, PEER_FORMATS)


def peer_message_seeds() -> Iterator[bytes]:
    """Yield one message of each kind."""
    yield frames.heartbeat_frame(7)
    yield frames.encode({"type": "append_entries", "term": 3, "entries": [(b"\0x", 1, 2)], "prev": None})
    yield messages.encode(messages.LeaseRequest("eu-1", 1, 2, 3, 4, wants_lease=True, releases_lease=False))
    yield messages.encode(messages.LeaseGrant(1, 2, 3, 0.5, 4, 5))
    yield messages.encode(messages.StableIndex(1, 2, 3))
    present = (numbered_digest(1).packed,)
    page = InventoryPage(
        store_id="0" * 32,
        incarnation="1" * 32,
        begin=0,
        end=9,
        compacted=0,
        more=False,
        scanned=True,
        added=present,
        removed=(),
    )
    yield page.encode()
    yield SnapshotMeta("c" * 32, 5, 1, 10, bytes(32)).encode()
    yield msgspec.json.encode(PolicyDraft(policy=POLICY))
    yield msgspec.json.encode(KeepRequest(((str(numbered_digest(1)), 1),), "demand", repository="a", wait_seconds=1.0))
    ended = UnrecordedBlob(digest=str(numbered_digest(1)), size_bytes=1, parts=b"")
    yield msgspec.json.encode(
        # an upload id, not a secret
        UploadAnnouncement(member="eu", store_id="0" * 32, repository="a", upload_id="0f", blob=ended)  # noqa: S106
    )


def _check_round_trip(data: bytes, formats: tuple[WireFormat, ...]) -> None:
    for wire_format in formats:
        try:
            value = wire_format.decode(data)
        except wire_format.decode_errors:
            continue
        # Compare reprs, because NaN is not equal to itself.
        assert repr(wire_format.decode(wire_format.encode(value))) == repr(value)
