"""The parts of the etcd engine that do no I/O. tests/etcd runs the whole engine against a real etcd."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from consensus.errors import LogUnavailable
from consensus.etcd import api_pb2 as api
from consensus.etcd import writer
from consensus.etcd.keys import CHUNK_BYTES, Floor, KeySpace, LogBatch, encode_batch
from consensus.etcd.view import EtcdView
from consensus.model.members import EtcdTarget, Membership

CUT_OVER = 40
TARGET = EtcdTarget("id", (), "/prefix", index=CUT_OVER, term=3)
KEYS = KeySpace(TARGET)


def key(name: str, revision: int, value: bytes = b"", version: int = 1) -> api.KeyValue:
    return api.KeyValue(key=KEYS(name), value=value, mod_revision=revision, version=version)


def loaded(floor: Floor, log: Sequence[tuple[int, str]], head_version: int) -> EtcdView:
    view = EtcdView(KEYS, Membership("cluster", 1, (), etcd=TARGET), None)
    view.load({"floor": key("floor", 1, msgspec.json.encode(floor)), "head": key("head", 1, b"", head_version)}, log)
    return view


def append(view: EtcdView, revision: int, version: int, payloads: Sequence[bytes], known_index: int = 0) -> None:
    name, value = encode_batch("c", payloads, known_index)
    keys = key(f"log/{name}", revision, value), key("head", revision, b"", version)
    view.apply([api.Event(kv=each) for each in keys])


@given(st.lists(st.tuples(st.integers(1, 5), st.integers(1, 9), st.integers(0, 99)), min_size=1), st.data())
def test_watching_and_listing_give_the_same_indexes(batches: list[tuple[int, int, int]], data: st.DataObject) -> None:
    watched, revision = loaded(Floor(CUT_OVER), [], 1), 1
    for version, (entries, gap, known_index) in enumerate(batches, 2):
        revision += gap
        append(watched, revision, version, [b"entry"] * entries, known_index)
    assert watched.commit == CUT_OVER + sum(entries for entries, _, _ in batches)

    log = sorted(((each.revision, each.name) for each in watched.batches), key=lambda each: each[1])
    trimmed = data.draw(st.integers(1, len(batches)))
    last = watched.batches[trimmed - 1]
    floor = Floor(last.last_index, last.revision, 1 + trimmed)
    watched.apply([api.Event(kv=key("floor", revision + 1, msgspec.json.encode(floor)))])
    listed = loaded(floor, log, 1 + len(batches))  # The trimmed keys have not been deleted yet.
    assert (listed.batches, listed.commit) == (watched.batches, watched.commit)


def test_missing_batch_is_detected() -> None:
    view = loaded(Floor(CUT_OVER), [], 1)
    with pytest.raises(LogUnavailable, match="incomplete"):
        append(view, 5, 3, [b"entry"])
    assert view.commit == CUT_OVER
    with pytest.raises(LogUnavailable, match="incomplete"):
        loaded(Floor(CUT_OVER), [], 2)


@pytest.mark.parametrize(("size", "count"), [(0, 0), (CHUNK_BYTES, 0), (CHUNK_BYTES + 1, 2), (8 * CHUNK_BYTES, 8)])
def test_only_large_batches_have_chunks(size: int, count: int) -> None:
    assert len(set(KEYS.chunks("name", size))) == count


@pytest.mark.parametrize(
    ("upto", "keep_bytes", "expected"), [(0, 0, 0), (7, 0, 3), (20, 0, 10), (20, 250, 7), (7, 250, 3), (20, 10**6, 5)]
)
def test_trimming_keeps_unfinished_batches_and_the_newest_bytes(
    monkeypatch: pytest.MonkeyPatch, upto: int, keep_bytes: int, expected: int
) -> None:
    monkeypatch.setattr(writer, "MAX_KEEP_BATCHES", 5)
    batches = [LogBatch("0-nonce-c-2-100", number, 2 * number) for number in range(1, 11)]
    assert writer.trimmable(batches, upto, keep_bytes) == expected
