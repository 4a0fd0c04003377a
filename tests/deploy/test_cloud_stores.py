"""The suites of all stores against Azurite and fake-gcs-server."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from node.config.buckets import BucketConfig
from tests.support.storage.bucket_suite import BucketSuite
from tests.support.storage.clouds import azurite, fake_gcs_server
from tests.support.storage.parts_suite import PartsSuite
from tests.support.storage.suite import StoreSuite


@pytest.fixture(scope="module", params=[azurite, fake_gcs_server], ids=["azurite", "gcs"])
def settings(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BucketConfig]:
    with request.param(tmp_path_factory.mktemp("emulator")) as service:
        yield service.settings


class TestEmulator(BucketSuite, PartsSuite, StoreSuite):
    pass
