"""A deletion and a restore that take several requests continue in Chromium without a click."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import Page, Request, expect

from chaos.harness.access import RBAC, create_robot, create_user
from chaos.harness.cluster import ProcessCluster
from tests.e2e.console.conftest import Site, button, image, submit
from tests.support.nodes import running_cluster

pytestmark = pytest.mark.slow

ONE_BATCH_PER_REQUEST = """
from consensus.state.apply.repositories import deletion as batches
from node.features.lifecycle.repositories import deletion

batches.BATCH_SIZE = 2
deletion.REQUEST_SECONDS = 0
"""


def test_deletion_and_restore_continue_by_themselves(page: Page, tmp_path: Path) -> None:
    def shorten_requests(cluster: ProcessCluster) -> None:
        (tmp_path / "sitecustomize.py").write_text(ONE_BATCH_PER_REQUEST)
        cluster["eu"].prefix += ("env", f"PYTHONPATH={tmp_path}:{Path(__file__).parents[3]}")

    def record_method(request: Request) -> None:
        methods.append(request.method)

    methods: list[str] = []
    tags = [f"v{number}" for number in range(4)]
    settings = {"eu": RBAC}
    with running_cluster(
        tmp_path, "eu", gateways=1, settings=settings, relayed=(), prepare=shorten_requests
    ) as cluster:
        site = Site(cluster, create_user(cluster["eu"], "ada", "admin"), create_robot(cluster["eu"], "ci", "writer"))
        pushed = site.push("large/app", image("large"), *tags)
        site.open(page, "/repositories/-/settings/large/app")
        submit(page, "Delete repository")
        page.on("request", record_method)

        button(page, "Delete").click()
        expect(page.get_by_text("Deleted large/app.")).to_be_visible()
        assert methods.count("POST") == 3
        assert site.digest("eu", "large/app", pushed.digest) is None

        button(page, "Restore repository").click()
        expect(page.get_by_text("Restored large/app.")).to_be_visible()
        assert methods.count("POST") == 6
        assert site.digest("eu", "large/app", "v0") == pushed.digest
