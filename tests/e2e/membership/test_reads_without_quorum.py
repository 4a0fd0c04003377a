"""The management API, the console and the CLI in a region that has lost its quorum."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from chaos.harness.node import NodeProcess
from node.client.api import NOT_READY
from tests.support.cli import meridian
from tests.support.nodes import running_cluster
from tests.support.oci_client import push_image
from tests.support.security.remote import final_report
from tests.support.waiting import eventually

pytestmark = pytest.mark.raft_only


@pytest.fixture(scope="module")
def survivor(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """The remaining one of two voters. It has the scanned image team/app:v1."""
    with running_cluster(tmp_path_factory.mktemp("stale"), "eu", "us", gateways=1) as cluster:
        node = cluster["us"]
        with node.client() as client:
            push_image(client, "v1")
        node.api("/scans/team/app", {"reference": "v1"}).raise_for_status()
        final_report(node, "team/app", "v1")

        cluster["eu"].kill()
        eventually(lambda: "meridian-stale" in node.api("/repositories").headers)
        yield node


@pytest.mark.parametrize("path", ["/search/repositories", "/repositories/team/app/images", "/events/recent"])
def test_slow_queries_return_stale_results(survivor: NodeProcess, path: str) -> None:
    response = survivor.api(path).raise_for_status()
    assert "meridian-stale" in response.headers
    assert response.json()["items"]


@pytest.mark.parametrize(
    "path",
    [
        "/events?after=1000000",
        "/images/team/app/manifests/v2",
        "/scans/new?reference=v1",
        "/pull-checks/team/app?reference=v2",
        "/pull-checks/team/app?reference=v1&region=eu",
    ],
)
def test_answers_that_depend_on_other_regions_are_refused(survivor: NodeProcess, path: str) -> None:
    response = survivor.api(path)
    assert response.status_code == 503
    assert "may exist in another" in response.text


@pytest.mark.parametrize("path", ["/ui/repositories", "/ui/repositories/team/app", "/ui/activity"])
def test_console_shows_old_data(survivor: NodeProcess, path: str) -> None:
    with survivor.client() as client:
        page = client.get(path).raise_for_status().text
    assert "is showing old data" in page
    assert "team/app" in page


@pytest.mark.parametrize("command", ["image check team/app:v1", "image scan team/app:v1", "image search CVE-2024-1"])
def test_checks_for_pipelines_refuse_stale_results(survivor: NodeProcess, tmp_path: Path, command: str) -> None:
    result = meridian(*command.split(), f"--server=http://{survivor.address}", cwd=tmp_path)
    assert result.returncode == NOT_READY, result
    assert "no quorum" in result.stderr


def test_image_report_is_stale_but_available(survivor: NodeProcess) -> None:
    response = survivor.api("/image-reports/team/app?reference=v1").raise_for_status()
    assert "meridian-stale" in response.headers
    assert not response.json()["confirmed"]


def test_summary_for_every_user_shows_the_outage(survivor: NodeProcess) -> None:
    summary = survivor.api("/cluster/summary").raise_for_status().json()
    assert not summary["has_quorum"]
    assert {region["region"]: region["reachable"] for region in summary["regions"]} == {"eu": False, "us": True}
