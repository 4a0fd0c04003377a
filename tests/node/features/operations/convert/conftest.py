import shutil

import pytest

from tests.support.conversion import unpack


@pytest.fixture(scope="package")
def frozen(tmp_path_factory):
    """The frozen cluster, which no test may change."""
    return unpack(tmp_path_factory.mktemp("rc1"))


@pytest.fixture
def member(frozen, tmp_path):
    """The directory of a copy of the member `eu`, without its blobs."""
    return shutil.copytree(frozen / "eu", tmp_path / "eu", ignore=shutil.ignore_patterns("blobs", "audit"))
