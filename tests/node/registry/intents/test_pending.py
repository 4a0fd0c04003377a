"""The files of pending records."""

from __future__ import annotations

from pathlib import Path

import msgpack

from consensus.model.names import RepositoryName, StoreId
from consensus.state.commands.base import Actor
from consensus.state.commands.intents import PendingBlob
from node.registry.intents.pending import PendingRecords
from tests.support.consensus.every_command import blob


def test_stored_actor_has_no_field_that_the_previous_release_refuses(tmp_path: Path) -> None:
    records = PendingRecords(tmp_path)
    pending = PendingBlob(records.create_intent(), 1, RepositoryName("team/app"), StoreId("a" * 32), blob("layer"))
    record = records.add(pending, Actor("robot:ci", "10.0.0.1", key="1f"))
    assert msgpack.unpackb(Path(record.path).read_bytes())["actor"] == {"name": "robot:ci", "address": "10.0.0.1"}
