"""The data that each release wrote. `generate.py` describes it."""

import json
import tarfile
from pathlib import Path
from typing import NamedTuple

import pytest


class Release(NamedTuple):
    directory: str
    cluster_version: int


@pytest.fixture(scope="module", params=[Release("rc2", 15), Release("rc3", 20)], ids=lambda release: release.directory)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def frozen(release, tmp_path_factory):
    """The unpacked archive. A test copies what it changes."""
    directory = tmp_path_factory.mktemp(release.directory)
    with tarfile.open(Path(__file__).parent / release.directory / "data.tar.xz") as archive:
        archive.extractall(directory, filter="fully_trusted")
    return directory


@pytest.fixture(scope="module")
def expected(frozen):
    return json.loads((frozen / "expected.json").read_text())
