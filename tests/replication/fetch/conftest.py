"""The empty blob store that the fetch tests download into."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from node.storage.filesystem import FilesystemStore
from tests.support.replication.fetching import empty_store


@pytest.fixture
def store(tmp_path: Path) -> Iterator[FilesystemStore]:
    with closing(empty_store(tmp_path)) as store:
        yield store
