"""A node's copy of the keys in etcd, as of the last change that its watch has delivered. It does no I/O."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable

import msgspec

from consensus.errors import LogUnavailable
from consensus.etcd import api_pb2 as api
from consensus.etcd.keys import Floor, KeySpace, LogBatch, Term, entry_count
from consensus.log.tail_cache import TailCache
from consensus.model.members import Membership


class EtcdView:
    """The batches, the membership and the leader. `on_batch` is called for each new batch, in order.

    Attributes:
        batches: The batches after the floor. Only the newest entries are in `tail`.
        last: The newest batch that this node has ever seen. etcd must still have it, unless it has been trimmed.
        leader_reach: The value of the key `leader`, or None if the leader's etcd lease has expired.
        term_start_index: The index of the entry that was written with `term`.
        revisions: The revision at which each key outside `log/` was last changed.
    """

    def __init__(self, keys: KeySpace, membership: Membership, last: LogBatch | None) -> None:
        assert membership.etcd
        self.on_batch: Callable[[LogBatch], None] = lambda _: None
        self.membership = membership
        self.floor = Floor(membership.etcd.index)
        self.batches: list[LogBatch] = []
        self.last = last
        self.tail = TailCache()
        self.term = Term(membership.etcd.term)
        self.term_start_index = 0
        self.leader_reach: int | None = None
        self.revisions: dict[str, int] = {}
        self._keys = keys

    @property
    def commit(self) -> int:
        """The index of the last entry in the view."""
        return self.batches[-1].last_index if self.batches else self.floor.index

    def after(self, index: int, limit: int) -> list[LogBatch]:
        """Return the first `limit` batches that have entries after `index`."""
        start = bisect_right(self.batches, index, key=lambda batch: batch.last_index)
        return self.batches[start : start + limit]

    def load(self, state: dict[str, api.KeyValue], log: Iterable[tuple[int, str]]) -> None:
        """Replace the view with the keys at one revision: `state` by name, and the (revision, name) of each batch.

        Raises:
            LogUnavailable: a batch is missing. The view has not changed.
        """
        floor = msgspec.json.decode(state["floor"].value, type=Floor)
        retained = sorted((revision, name) for revision, name in log if revision > floor.revision)
        self._check_count(floor.version + len(retained), state["head"])
        seen = self.last.revision if self.last else 0
        self.floor = floor
        self.batches = []
        self.leader_reach = None
        for revision, name in retained:
            self._add(name, revision, is_new=revision > seen)
        for name, stored in state.items():
            self._set(name, stored)

    def apply(self, events: Iterable[api.Event]) -> None:
        """Apply the events of whole revisions. In each one, a batch comes first and `head` second.

        Raises:
            LogUnavailable: the log cannot be followed from this view.
        """
        pending = None
        for event in events:
            name = self._keys.name(event.kv.key)
            if event.type == api.Event.DELETE:
                if name == "head":
                    raise LogUnavailable(f"the keys under {self._keys.root} have been deleted from etcd")
                if name == "leader":
                    self.leader_reach = None
            elif name.startswith("log/"):
                pending = name.removeprefix("log/"), event.kv.value
            elif name == "head":
                self._check_count(self.floor.version + len(self.batches) + bool(pending), event.kv)
                assert pending
                batch_name, value = pending
                batch = self._add(batch_name, event.kv.mod_revision, is_new=True)
                if value:  # A large batch is stored in chunks instead.
                    for entry in batch.decode(value):
                        self.tail.add(entry)
                self._set(name, event.kv)
                pending = None
            else:
                self._set(name, event.kv)

    def _add(self, name: str, revision: int, *, is_new: bool) -> LogBatch:
        batch = LogBatch(name, revision, self.commit + entry_count(name))
        self.batches.append(batch)
        if is_new:
            self.last = batch
            self.on_batch(batch)
        return batch

    def _set(self, name: str, key: api.KeyValue) -> None:
        self.revisions[name] = key.mod_revision
        match name:
            case "floor":
                floor = msgspec.json.decode(key.value, type=Floor)
                if floor.version > self.floor.version:
                    del self.batches[: floor.version - self.floor.version]
                    self.floor = floor
            case "leader":
                self.leader_reach = int(key.value)
            case "members":
                self.membership = Membership.decode(key.value)
            case "stopped":
                raise LogUnavailable(key.value.decode(errors="replace"))
            case "term":
                self.term = msgspec.json.decode(key.value, type=Term)
                position = bisect_right(self.batches, key.mod_revision, key=lambda batch: batch.revision)
                self.term_start_index = self.batches[position - 1].last_index if position else self.floor.index

    def _check_count(self, expected_version: int, head: api.KeyValue) -> None:
        if head.version != expected_version:
            raise LogUnavailable(
                f"the log under {self._keys.root} in etcd is incomplete: another program has changed its keys. "
                "See docs/how-to/run-on-etcd.md"
            )
