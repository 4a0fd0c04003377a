"""The fixtures shared by the state machine tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.consensus.images import ImageNode
from tests.support.consensus.state_node import StateNode


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as node:
        yield node


@pytest.fixture
def images(tmp_path: Path) -> Iterator[ImageNode]:
    with closing(ImageNode(tmp_path / "images")) as node:
        yield node
