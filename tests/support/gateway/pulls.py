"""Records pulls in a member's file without requests."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from node.features.lifecycle.usage.recorder import Recorder
from node.registry.pulls import Pull


def pull_of(repository: str, digest: str, principal: str = "user:alice", **fields: Any) -> Pull:
    """Return a GET by tag, unless `fields` say otherwise."""
    return replace(Pull(repository, digest, "v1", principal, "192.0.2.1", b"test", is_head=False), **fields)


def record_pulls(data_dir: Path, *pulls: Pull) -> None:
    with closing(Recorder(data_dir)) as recorder:
        for pull in pulls:
            recorder.record_pull(pull)
