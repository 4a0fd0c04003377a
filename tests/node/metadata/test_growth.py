"""Which commands a node refuses when little space is left."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from consensus.errors import LogFull
from consensus.model.names import Tag
from consensus.state.commands.base import Command
from consensus.state.commands.blobs import SweepBlobs
from consensus.state.commands.manifests import DeleteTag, MoveTags, TagMove
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.commands.usage import RecordUsage
from consensus.system import disk
from node.config.schema import Config, StorageConfig
from node.metadata.growth import require_space
from tests.support.consensus.commands import REPOSITORY, record
from tests.support.content import numbered_digest

CONFIG = Config(storage=StorageConfig(min_free_bytes=1000))
LARGE_SPEC = b'"' + b"x" * 20_000 + b'"'
TAG = Tag("v1")


@pytest.mark.parametrize(
    "command",
    [
        record(1),
        RecordUsage("file", 1, "eu-1", "eu", "store", 0, 0, ()),
        MoveTags((TagMove(REPOSITORY, TAG, None, numbered_digest(1)),), "rollback"),
        WriteResources((ResourceWrite("Group", "new", LARGE_SPEC, expected=0),)),
    ],
)
def test_growth_is_refused_below_half_of_the_reserve(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "free_bytes", lambda _: 500)
    require_space(CONFIG, command)
    monkeypatch.setattr(disk, "free_bytes", lambda _: 499)
    with pytest.raises(LogFull):
        require_space(CONFIG, command)


@pytest.mark.parametrize(
    "command",
    [
        DeleteTag(REPOSITORY, TAG, None),
        replace(record(1), create_links=False),  # A denied blob is deleted only after a copy has been recorded.
        SweepBlobs(REPOSITORY, (numbered_digest(1),), 1),
        MoveTags((TagMove(REPOSITORY, TAG, numbered_digest(2), numbered_digest(1)),), "rollback"),
        WriteResources((ResourceWrite("Group", "without-a-member", LARGE_SPEC, expected=7),)),
        WriteResources((ResourceWrite("RetentionPolicy", "new", b"{}", expected=0),)),
    ],
)
def test_deletions_and_revocations_are_never_refused(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "free_bytes", lambda _: 0)
    require_space(CONFIG, command)
