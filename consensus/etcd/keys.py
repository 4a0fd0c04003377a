"""The keys of one cluster in etcd, and their values. All of them are under `<prefix>/<log id>/`.

    checkpoints/<member id>   the index up to which that member's state is durable
    chunks/<batch>/<number>   the parts of a batch that is too large for one request
    floor                     the point up to which the log has been trimmed (`Floor`)
    head                      empty, and written with every batch, so its version counts the batches
    leader                    the number of members that the leader reaches; it has an etcd lease
    log/<batch>               the entries of one batch
    members                   the newest `Membership`
    ready/<member id>         written by each member before the cut-over from Raft, and deleted after it
    stopped                   the reason why no member may use this log any more
    term                      the fenced key (`Term`)

Batches are ordered by their revision. An entry's index is not stored, because only etcd knows which batch comes next.
Readers count the entries from the floor, so indexes are consecutive whatever else is written to etcd.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NamedTuple

import msgspec

from consensus.log.port import Entry
from consensus.model.members import EtcdTarget
from consensus.system import entropy

CHUNK_BYTES = 512 * 1024  # etcd's default limit for a request is 1.5 MiB.

BatchKind = Literal["c", "m", "n"]  # Commands, a membership, or the no-op entry that starts a term.


class Floor(msgspec.Struct, frozen=True):
    """The last trimmed batch: its revision, the index of its last entry, and the version of `head` after it."""

    index: int
    revision: int = 0
    version: int = 1


class Term(msgspec.Struct, frozen=True):
    """The current term and its leader. `nonce` tells apart the attempts of one member to become the leader."""

    number: int
    leader: str = ""
    nonce: str = ""


class LogBatch(NamedTuple):
    """A committed batch, with the index of its last entry.

    Its name is `<index>-<nonce>-<kind>-<entries>-<bytes>`, so a list of the keys describes the whole log. The index in
    the name is the last one that the writer had seen. It keeps the keys roughly in order, for trimming.
    """

    name: str
    revision: int
    last_index: int

    @property
    def first_index(self) -> int:
        """The index of the batch's first entry."""
        return self.last_index - entry_count(self.name) + 1

    @property
    def size_bytes(self) -> int:
        """The size of the batch's encoded entries."""
        return int(self.name.rpartition("-")[2])

    def decode(self, value: bytes) -> list[Entry]:
        """Decode the value of the batch's key, or its joined chunks."""
        kind = self.name.split("-")[2]
        payloads = msgspec.msgpack.decode(value, type=list[bytes])
        return [
            Entry(index, payload, is_noop=kind == "n", is_membership=kind == "m")
            for index, payload in enumerate(payloads, self.first_index)
        ]


def encode_batch(kind: BatchKind, payloads: Sequence[bytes], known_index: int) -> tuple[str, bytes]:
    """Return a unique name and the value for a new batch."""
    value = msgspec.msgpack.encode(payloads)
    return f"{known_index:019}-{entropy.token_bytes(8).hex()}-{kind}-{len(payloads)}-{len(value)}", value


def entry_count(name: str) -> int:
    """Return the number of entries in the batch with this name."""
    return int(name.split("-")[3])


class KeySpace:
    """The keys of one cluster."""

    def __init__(self, target: EtcdTarget) -> None:
        self.root = target.root

    def __call__(self, name: str) -> bytes:
        """Return the key with this name, such as "head"."""
        return (self.root + name).encode()

    def name(self, key: bytes) -> str:
        """Return the name of a key."""
        return key[len(self.root) :].decode(errors="replace")

    def under(self, directory: str) -> tuple[bytes, bytes]:
        """Return the range [start, end) of the keys whose names begin with `directory` and a slash."""
        return self(f"{directory}/"), self(f"{directory}0")

    def chunks(self, batch: str, size_bytes: int) -> list[bytes]:
        """Return the keys of a batch's chunks in order, or none if the batch is stored in its own key."""
        count = -(-size_bytes // CHUNK_BYTES) if size_bytes > CHUNK_BYTES else 0
        return [self(f"chunks/{batch}/{number}") for number in range(count)]
