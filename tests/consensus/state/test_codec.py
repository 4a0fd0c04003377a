"""Tests that commands and results round-trip through the codec, and that it rejects all other input."""

import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count, islice
from typing import Any

import msgpack
import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from consensus.errors import InvalidCommand
from consensus.log.port import MAX_PAYLOAD_BYTES
from consensus.model.manifest import MAX_INTEGER, MAX_MANIFEST_BYTES, OCI_MANIFEST, ManifestFacts, parse_manifest
from consensus.model.names import Digest, RepositoryName, StoreId, Tag
from consensus.model.parts import MAX_PARTS, MIN_MULTIPART_BYTES, part_stop
from consensus.state.commands.base import (
    CHEAP,
    MAX_BULK_COMMAND_BYTES,
    MAX_COMMAND_BYTES,
    MAX_TIME_MS,
    Actor,
    Command,
    CommandResult,
    Envelope,
    Limit,
)
from consensus.state.commands.blobs import MAX_BLOB_BYTES, BlobDescriptor, MountBlob, RecordBlobs
from consensus.state.commands.cluster import RegisterProposer
from consensus.state.commands.codec import (
    decode,
    decode_command,
    decode_result,
    decode_staged_put,
    encode,
    encode_command,
    encode_result,
    split_manifest,
)
from consensus.state.commands.events import SaveCursor
from consensus.state.commands.manifests import (
    MAX_STAGED_PART_BYTES,
    DeleteTag,
    PutManifest,
    PutStagedManifest,
    StageContent,
)
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.machine import HANDLERS
from node.api.oci.manifests import MAX_TAGS
from tests.support.consensus.any_command import COMMAND_STRATEGIES, COMMANDS, ENVELOPES, RESULTS, TEXT
from tests.support.seeds import examples

MSGPACK = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats() | st.binary(max_size=70) | TEXT,
    lambda inner: st.lists(inner, max_size=9) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=30,
)
DIGEST = Digest("sha256", "ab" * 32)
REPOSITORY = RepositoryName("team/app")
LONGEST_NAME = RepositoryName("a" * 255)


def test_every_command_has_a_strategy() -> None:
    assert set(COMMAND_STRATEGIES) == set(HANDLERS) | {RegisterProposer}


@pytest.mark.e2e
@given(ENVELOPES)
def test_envelope_round_trips(envelope: Envelope[Command]) -> None:
    assert decode(encode(envelope)) == envelope


@given(COMMANDS)
def test_command_round_trips(command: Command) -> None:
    assert decode_command(encode_command(command)) == command


@given(RESULTS)
def test_result_round_trips(result: CommandResult) -> None:
    assert decode_result(encode_result(result)) == result


def assert_rejected_or_valid(payload: bytes) -> None:
    for parse in (decode, decode_command, decode_result, decode_staged_put):
        with suppress(InvalidCommand):
            parse(payload)


@given(st.binary(max_size=300))
def test_random_bytes_raise_only_invalid_command(payload: bytes) -> None:
    assert_rejected_or_valid(payload)


@settings(max_examples=examples(200))
@given(MSGPACK)
def test_random_msgpack_raises_only_invalid_command(value: Any) -> None:
    assert_rejected_or_valid(msgpack.packb(value))


@settings(max_examples=examples(200))
@given(st.data(), ENVELOPES)
def test_replaced_field_raises_only_invalid_command(data: st.DataObject, envelope: Envelope[Command]) -> None:
    value: Any = msgpack.unpackb(encode(envelope))
    fields = value
    while True:
        position = data.draw(st.sampled_from(list(fields) if isinstance(fields, dict) else range(len(fields))))
        if not isinstance(fields[position], list | dict) or not fields[position] or data.draw(st.booleans()):
            break
        fields = fields[position]
    fields[position] = data.draw(MSGPACK)
    assert_rejected_or_valid(msgpack.packb(value))


@settings(max_examples=examples(200))
@given(st.data(), ENVELOPES)
def test_corrupt_encoding_raises_only_invalid_command(data: st.DataObject, envelope: Envelope[Command]) -> None:
    payload = bytearray(encode(envelope))
    position = data.draw(st.integers(0, len(payload) - 1))
    payload[position : position + data.draw(st.integers(0, 3))] = data.draw(st.binary(max_size=3))
    assert_rejected_or_valid(bytes(payload))


@settings(max_examples=examples(100))
@given(st.data(), ENVELOPES)
def test_truncated_or_padded_encoding_is_rejected(data: st.DataObject, envelope: Envelope[Command]) -> None:
    payload = encode(envelope)
    with pytest.raises(InvalidCommand):
        decode(payload[: data.draw(st.integers(0, len(payload) - 1))])
    with pytest.raises(InvalidCommand):
        decode(payload + b"\x00")


REGISTER = {"type": "register_proposer", "name": "gateway"}
ENVELOPE = {"proposer": 0, "sequence": 0, "acknowledged": 0, "time_ms": 5, "command": REGISTER}


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"shard": 1}, "unknown field `shard`"),
        ({"proposer": -1}, ">= 0"),
        ({"proposer": 2**63}, f"<= {MAX_INTEGER}"),
        ({"proposer": True}, "got `bool`"),
        ({"sequence": 1.0}, "got `float`"),
        ({"acknowledged": None}, "Expected `int`"),
        ({"time_ms": MAX_TIME_MS + 1}, f"<= {MAX_TIME_MS}"),
        ({"command": "gateway"}, "Expected `object`"),
        ({"command": {"name": "gateway"}}, "missing required field `type`"),
        ({"command": REGISTER | {"type": "set_policy"}}, "Invalid value 'set_policy'"),
        ({"command": REGISTER | {"type": 1}}, "Expected `str`"),
        ({"command": {"type": "register_proposer"}}, "missing required field `name`"),
        ({"command": REGISTER | {"other": "b"}}, "unknown field `other`"),
        *(({"command": REGISTER | {"name": name}}, "matching regex") for name in ("", "a\n", "a" * 256)),
        ({"command": REGISTER | {"name": b"a"}}, "Expected `str`"),
        # A newline would make the input of the events' hash chain ambiguous.
        *(({"actor": {"name": name}}, "matching regex") for name in ("", "a\n", "a\nb", "a" * 256)),
        ({"actor": {"name": "a", "address": "::1\n"}}, "matching regex"),
        ({"actor": {"name": "a", "role": "admin"}}, "unknown field `role`"),
        ({"region": "eu\n"}, "matching regex"),
    ],
)
def test_invalid_envelope_field_is_rejected_with_reason(fields: dict[str, object], reason: str) -> None:
    assert decode(msgpack.packb(ENVELOPE)) == Envelope(0, 0, 0, 5, RegisterProposer("gateway"))
    with pytest.raises(InvalidCommand, match=reason):
        decode(msgpack.packb(ENVELOPE | fields))


PACKED = DIGEST.packed
TARGET = {"repository": "team/app", "digest": PACKED}
FACTS = ["a/b", None, None, [PACKED], [], [["k", "v"]]]
MOVE = ["team/app", "v1", None, PACKED]
WRITE = ["Kind", "name", b"{}", None, ""]
# The fields of a valid command of each type, and invalid values for some of them.
FIELDS: dict[str, tuple[dict[str, Any], dict[str, list[object]]]] = {
    "record_blobs": (
        {"repository": "team/app", "store": "a" * 32, "blobs": [[PACKED, 1, b""]]},
        {
            "repository": ["Team/App", b"team/app", "a" * 256],
            "store": ["A" * 32, "a" * 32 + "\n"],
            "blobs": [
                [],
                [[PACKED, -1, b""]],
                [[PACKED, MAX_BLOB_BYTES + 1, b""]],
                [[str(DIGEST), 1, b""]],
                [[PACKED]],
                [[PACKED, 1, b"", 0]],
                [[PACKED, 1, ""]],
                [[PACKED, 1, bytes(16)]],
                [[PACKED, MIN_MULTIPART_BYTES, bytes(7 * 16)]],
                [[PACKED, MIN_MULTIPART_BYTES, bytes(8 * 16 - 1)]],
                [[PACKED, part_stop(MAX_PARTS), bytes(16 * (MAX_PARTS + 1))]],
            ],
        },
    ),
    "mount_blob": (TARGET | {"source": None}, {"source": [False], "residency_version": [-1, 2**63]}),
    "put_staged_manifest": ({"repository": "team/app", "command_digest": PACKED}, {"command_digest": [b"", None]}),
    "stage_content": (
        TARGET | {"part": 0, "parts": 2, "content": b"x"},
        {"part": [2], "parts": [0, 65], "content": [b"", b"x" * (MAX_STAGED_PART_BYTES + 1)]},
    ),
    "put_manifest": (
        TARGET | {"size_bytes": 1, "content": b"x", "facts": FACTS, "tags": ["v1"]},
        {
            "facts": [["a/b; c=d", *FACTS[1:]], ["a/b", "", *FACTS[2:]], [*FACTS[:5], [["k"]]], FACTS[:5], [*FACTS, 0]],
            "tags": [["-"], ["v1\n"], [None]],
            "expected": [True, False],
            "size_bytes": [MAX_MANIFEST_BYTES + 1],
            "sparse": [0],
        },
    ),
    "delete_tag": ({"repository": "team/app", "tag": "v1", "expected": PACKED}, {"expected": ["absent"]}),
    "delete_manifest": (TARGET, {"digest": [PACKED[:-1], None]}),
    "delete_blob": (TARGET, {"digest": [b"\x07" + PACKED[1:], b""]}),
    "add_lease_holder": ({"member": "eu"}, {"member": ["", "eu\n", "m" * 256, ["eu", "us"]]}),
    "remove_lease_holder": ({"member": "eu"}, {"member": ["\xfc", b"eu"]}),
    "move_tags": (
        {"moves": [MOVE], "reason": "rollback"},
        {"moves": [[MOVE[:3]], [[*MOVE, None]], [["team/app", "-", None, None]]], "reason": ["", "a\nb"]},
    ),
    "remove_images": (
        {"repository": "a", "steps": [], "planned_index": 1, "planned_ms": 1, "policy_version": 0, "reason": "r"},
        {"steps": [[["v1"]], [["-", PACKED]], [[None, None]]], "planned_ms": [MAX_TIME_MS + 1], "reason": ["a\nb"]},
    ),
    "restore_images": ({"repository": "a", "steps": [[None, PACKED]], "reason": "undo"}, {"reason": ["", "a\nb"]}),
    "purge_images": ({"repository": "a", "steps": [["v1", PACKED]], "blobs": []}, {"blobs": [[b""]], "force": [1]}),
    "record_pulls": ({"pulls": [["a", PACKED, 1]]}, {"pulls": [[["a", PACKED, -1]], [["a", PACKED, 2**63]]]}),
    "record_usage": (
        {"source": "f", "sequence": 1, "member": "m", "region": "r", "store": "s", "since_ms": 1, "until_ms": 2}
        | {"counts": [[1, 2, "a", "a/b", "", 3]]},
        {"source": [""], "counts": [[[1, 9, "a", "", "", 3]], [[1, 0, "a", "", "", -1]], [[-1, 0, "a", "", "", 1]]]},
    ),
    "trim_usage": ({"first_day": 1, "ended_sources": ["f"]}, {"first_day": [-1, 2**40], "ended_sources": [[""]]}),
    "promote_images": (
        {"images": [["a", PACKED, "b", ["v1"]]], "policy_version": 0},
        {"images": [[["a", PACKED, "B", []]], [["a", PACKED, "b", ["-"]]]], "policy_version": [-1]},
    ),
    "write_resources": (
        {"writes": [WRITE], "unchanged": {"Kind": 0}},
        {
            "writes": [
                [WRITE[:2]],
                [["", *WRITE[1:]]],
                [["Kind", "a\n", None]],
                [["Kind", "a", "{}"]],
                [[*WRITE[:3], -1]],
            ],
            "unchanged": [{"": 0}, {"Kind": -1}, {"Kind": 2**63}, {1: 1}],
        },
    ),
    "mark_blobs": ({"repository": "a", "digests": [PACKED], "scanned_index": 1}, {"scanned_index": [2**63]}),
    "sweep_blobs": ({"repository": "a", "digests": [], "before_ms": 1}, {"before_ms": [MAX_TIME_MS + 1]}),
    "drop_blob_locations": ({"store": "a" * 32, "digests": [], "denied": True}, {"digests": [PACKED]}),
    "expire_manifests": ({"before_ms": 1, "policy_version": 0}, {"before_ms": [-1, MAX_TIME_MS + 1]}),
    "trim_events": ({"upto": 1, "policy_version": 0}, {"upto": [2**63], "policy_version": [None]}),
    "save_cursor": ({"controller": "gc", "cursor": 1}, {"controller": [""], "cursor": [-1, 2**63]}),
    "raise_cluster_version": ({"version": 2}, {"version": [-1, "2"]}),
}


@pytest.mark.parametrize("name", FIELDS)
def test_invalid_command_fields_are_rejected(name: str) -> None:
    valid, invalid = FIELDS[name]
    decode_command(msgpack.packb({"type": name, **valid}))
    for field, values in invalid.items():
        for value in values:
            with pytest.raises(InvalidCommand):
                decode_command(msgpack.packb({"type": name, **valid, field: value}))


@pytest.mark.parametrize(
    "command",
    [
        RegisterProposer(""),
        RegisterProposer("\ud800"),
        MountBlob(RepositoryName("Team"), DIGEST, None),
        MountBlob(REPOSITORY, Digest("sha256", "ab"), None),
        SaveCursor("gc", -1),
        SaveCursor("gc", 2**64),
    ],
)
def test_encoding_rejects_a_command_that_would_not_decode(command: Command) -> None:
    with pytest.raises(InvalidCommand):
        encode(Envelope(1, 1, 0, 0, command))


MALICIOUS = {
    "array of 4 billion items": b"\xdd\xff\xff\xff\xff",
    "array of 50 million items": b"\xdd\x02\xff\xff\xff",
    "map of 4 billion items": b"\xdf\xff\xff\xff\xff",
    "4 billion bytes": b"\xc6\xff\xff\xff\xff",
    "4 billion characters": b"\xdb\xff\xff\xff\xff",
    "ext of 4 billion bytes": b"\xc9\xff\xff\xff\xff\x01",
    "ext that holds a digest": b"\xc7\x21\x01" + PACKED,
    "timestamp": b"\xd6\xff\x00\x00\x00\x00",
    "timestamp out of range": b"\xc7\x0c\xff" + bytes(4) + b"\x7f" + b"\xff" * 7,
    "deeply nested arrays": b"\x91" * 100_000,
    "deeply nested maps": b"\x81\xa1a" * 30_000,
    "nested arrays that each claim the rest of the input": b"\xdc\xff\xff" * 500 + bytes(0xFFFF),
    "map as a key": b"\x81\x80\x00",
    "invalid UTF-8": b"\xa2\xff\xfe",
    "reserved byte": b"\xc1",
    "too large": b"\x00" * (2 * MAX_BULK_COMMAND_BYTES),
}
HOLE = "a placeholder"


def with_one_hole(value: object) -> Iterator[object]:
    """Yield copies of a value in which the whole value, one nested value or one key is replaced by `HOLE`."""
    yield HOLE
    if isinstance(value, dict):
        for key, item in value.items():
            yield from (value | {key: each} for each in with_one_hole(item))
        yield from ({HOLE: 0} | value, {"unknown": HOLE} | value)  # These are read in search of the command's type.
    elif isinstance(value, list):
        for position, item in enumerate(value):
            yield from ([*value[:position], each, *value[position + 1 :]] for each in with_one_hole(item))


def cost_of_rejection(payload: bytes) -> tuple[int, float]:
    """Assert that an entry is rejected, and return the peak memory in bytes and the CPU seconds that this took."""
    tracemalloc.start()
    started = time.thread_time()
    try:
        with pytest.raises(InvalidCommand):
            decode(payload)
        return tracemalloc.get_traced_memory()[1], time.thread_time() - started
    finally:
        tracemalloc.stop()


@pytest.mark.e2e
@pytest.mark.parametrize("name", MALICIOUS)
def test_malicious_msgpack_is_rejected_cheaply_in_any_position(name: str) -> None:
    max_bytes = 2 * MAX_BULK_COMMAND_BYTES
    if name.startswith("deeply nested"):
        # C code may recurse deeply, so a name field has the proportional cost that the next test describes.
        max_bytes = 100 * len(MALICIOUS[name])

    for command in ("record_blobs", "put_manifest", "move_tags", "write_resources"):
        for value in with_one_hole(ENVELOPE | {"command": {"type": command, **FIELDS[command][0]}}):
            payload = msgpack.packb(value).replace(msgpack.packb(HOLE), MALICIOUS[name])
            peak_bytes, seconds = cost_of_rejection(payload)
            assert peak_bytes < max_bytes, value
            assert seconds < 1, value


def test_memory_for_a_large_value_in_a_name_field_is_proportional_to_the_input() -> None:
    """msgspec builds the value of a digest, repository or tag field before the codec can check its type."""
    payload = msgpack.packb(ENVELOPE | {"command": {"type": "delete_blob", "digest": [{}] * 100_000}})
    assert cost_of_rejection(payload)[0] < 100 * len(payload)


def assert_fits(command: Command) -> None:
    """Assert that a command can be sent to the proposer, and be logged in the largest possible envelope."""
    assert decode_command(encode_command(command)) == command
    actor = Actor("\U0001f600" * 255, "a" * 255)
    envelope = Envelope(MAX_INTEGER, MAX_INTEGER, MAX_INTEGER, MAX_TIME_MS, command, actor, "r" * 255)
    assert len(payload := encode(envelope)) <= MAX_PAYLOAD_BYTES
    assert decode(payload) == envelope


def put_manifest(content: bytes, blobs: int) -> PutManifest:
    digests = tuple(Digest("sha512", f"{number:0128x}") for number in range(blobs))
    facts = ManifestFacts("a/b", None, None, digests, (), ())
    return PutManifest(REPOSITORY, DIGEST, len(content), content, facts, (Tag("v1"),), None, sparse=False)


def test_encoding_rejects_oversized_command() -> None:
    with pytest.raises(InvalidCommand, match=r"too large.*the limit is"):
        encode(Envelope(1, 1, 0, 0, put_manifest(b"x" * (MAX_COMMAND_BYTES + 2048), 0)))
    with pytest.raises(InvalidCommand, match=r"too large.*the limit is"):
        encode_command(put_manifest(b"x" * MAX_COMMAND_BYTES, 0))


def test_blob_with_the_most_parts_fits_in_one_command() -> None:
    size = part_stop(MAX_PARTS - 1)
    descriptor = BlobDescriptor(Digest("sha512", "ab" * 64), size, bytes(16 * MAX_PARTS))
    assert_fits(RecordBlobs(LONGEST_NAME, StoreId("a" * 32), (descriptor,)))


def test_bulk_command_fits_up_to_its_own_limit() -> None:
    def write(size_bytes: int) -> WriteResources:
        return WriteResources((ResourceWrite("Kind", "name", bytes(size_bytes)),))

    room_bytes = MAX_BULK_COMMAND_BYTES - len(encode_command(write(100_000))) + 100_000
    assert_fits(write(room_bytes))
    with pytest.raises(InvalidCommand, match="too large"):
        encode_command(write(room_bytes + 1))


def descriptors(algorithm: str, length: int) -> Iterator[str]:
    return (f'{{"digest":"{algorithm}:{number:0{length}x}","size":1}}' for number in count())


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("field", "items"),
    [
        ('"layers":[%s]', lambda: descriptors("sha256", 64)),
        ('"layers":[%s]', lambda: descriptors("sha512", 128)),
        ('"annotations":{%s}', lambda: (f'"{number}":"{"v" * 256}"' for number in count())),
    ],
    ids=["sha256 layers", "sha512 layers", "annotations"],
)
def test_largest_legal_manifest_fits(field: str, items: Callable[[], Iterator[str]]) -> None:
    config = next(descriptors("sha512", 128))
    start = f'{{"schemaVersion":2,"artifactType":"{"a" * 255}","subject":{config},"config":{config},'
    values = ",".join(islice(items(), 50_000))[: MAX_MANIFEST_BYTES - 1000]
    content = f"{start}{field % values[: values.rindex(',{' if '[' in field else ',')]}}}".encode()
    content = content.ljust(MAX_MANIFEST_BYTES)
    facts, digest = parse_manifest(content, OCI_MANIFEST).facts, Digest("sha512", "ab" * 64)
    tags = tuple(Tag(f"{number:0128}") for number in range(MAX_TAGS))
    whole = PutManifest(LONGEST_NAME, digest, len(content), content, facts, tags, digest, sparse=True)
    *parts, last = split_manifest(whole)
    for command in (*parts, last):
        assert_fits(command)
    assert isinstance(last, PutStagedManifest)
    staged = [part.content for part in parts if isinstance(part, StageContent) and part.digest == last.command_digest]
    assert decode_staged_put(b"".join(staged)) == replace(whole, content=None)


def test_command_is_staged_only_once_it_exceeds_the_limit() -> None:

    def annotated(size: int) -> PutManifest:
        command = put_manifest(b"x" * 100, 0)
        return replace(command, facts=replace(command.facts, annotations=(("k", "v" * size),)))

    room_bytes = MAX_COMMAND_BYTES - len(encode_command(replace(annotated(100_000), content=None))) + 100_000
    for size, last_type in ((room_bytes, PutManifest), (room_bytes + 1, PutStagedManifest)):
        *_, last = split_manifest(annotated(size))
        assert isinstance(last, last_type)
        assert_fits(last)


def test_manifest_is_split_before_it_exceeds_the_limit() -> None:
    overhead_bytes = len(encode_command(put_manifest(bytes(100_000), 0))) - 100_000
    for size in range(MAX_COMMAND_BYTES - overhead_bytes - 10, MAX_COMMAND_BYTES - overhead_bytes + 2):
        for command in split_manifest(put_manifest(bytes(size), 0)):
            assert_fits(command)


@pytest.mark.parametrize("blobs", [0, 1000])
@pytest.mark.parametrize("size", [0, 1, 60_000, MAX_STAGED_PART_BYTES, 130_000, 131_072, 200_000, MAX_MANIFEST_BYTES])
def test_manifest_of_any_size_splits_into_commands_that_fit(size: int, blobs: int) -> None:
    whole = put_manifest(bytes(size), blobs)
    *parts, last = split_manifest(whole)
    for command in (*parts, last):
        assert_fits(command)
    assert isinstance(last, PutManifest)
    staged = [part for part in parts if isinstance(part, StageContent)]
    assert len(staged) == len(parts)
    assert [(part.part, part.parts) for part in staged] == [(number, len(staged)) for number in range(len(staged))]
    assert (last.content or b"".join(part.content for part in staged)) == whole.content
    assert last.facts == whole.facts


def test_small_manifest_is_not_split() -> None:
    whole = put_manifest(b"x" * 2000, 10)
    assert split_manifest(whole) == (whole,)


@pytest.mark.parametrize("missing", ["cost", "limits"])
def test_a_command_without_its_cost_or_its_limits_does_not_load(missing: str) -> None:
    declared = {"cost": CHEAP, "limits": Limit.NONE}
    del declared[missing]
    with pytest.raises(TypeError, match=f"AddNote must declare its {missing}"):
        msgspec.defstruct("AddNote", [], bases=(DeleteTag,), namespace=declared)
