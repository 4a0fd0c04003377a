"""The data that Meridian 1.0.0rc2 wrote. `generate.py` describes it."""

import json
import tarfile
from pathlib import Path

import pytest


@pytest.fixture(scope="module")
def frozen(tmp_path_factory):
    """The unpacked archive. A test copies what it changes."""
    directory = tmp_path_factory.mktemp("rc2")
    with tarfile.open(Path(__file__).with_name("data.tar.xz")) as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(directory)
    return directory


@pytest.fixture(scope="module")
def expected(frozen):
    return json.loads((frozen / "expected.json").read_text())
