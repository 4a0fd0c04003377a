"""The usage report of three regions matches known pushes and pulls."""

from __future__ import annotations

import csv
import json
from pathlib import Path
from typing import Any

import pytest

from chaos.harness import oci
from chaos.harness.images import digest_of
from tests.support.cli import meridian
from tests.support.content import noise
from tests.support.management import document
from tests.support.oci_client import push_blob, push_layers, retry_on_503, send_with_retries
from tests.support.regions import AP, EU, US, IsolatedRegions, isolated_regions
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PULLS = {EU: 100, US: 150, AP: 50}


def report(regions: IsolatedRegions, project: str) -> dict[str, Any]:
    return dict(retry_on_503(lambda: regions.nodes[EU].api(f"/usage/{project}")).raise_for_status().json())


def figures(regions: IsolatedRegions, project: str) -> tuple[int, dict[str, int], dict[str, int]]:
    """Return a project's pulls, its stored bytes by region, and its moved bytes by destination."""
    total = report(regions, project)["total"]
    moved: dict[str, int] = {}
    for link in total["moved"]:
        moved[link["destination"]] = moved.get(link["destination"], 0) + link["size_bytes"]
    return total["pulls"], {stored["region"]: stored["size_bytes"] for stored in total["stored"]}, moved


def check_forwarded_upload(regions: IsolatedRegions) -> None:
    """An upload that continues in another region is forwarded over the link."""
    eu, us, _ = regions.clients
    project = document("Project", "roaming", {})  # An unfinished upload creates no repository.
    retry_on_503(lambda: regions.nodes[EU].api("/apply", {"resources": [project]})).raise_for_status()
    content = noise(50_000, 3)
    location = send_with_retries(eu, oci.start_upload("roaming/app")).headers["location"]
    path = "/v2/" + location.partition("/v2/")[2]
    us.patch(path, content=content).raise_for_status()
    link = {"source": "us", "destination": "eu", "size_bytes": len(content)}
    eventually(lambda: report(regions, "roaming")["total"]["moved"] == [link])


def check_stopped_member(regions: IsolatedRegions, pulls: int, tmp_path: Path) -> None:
    """A member that is down is named, and the pull that it has not sent yet is counted once after its restart."""
    assert regions.get(AP, "v1", "shop/app")
    regions.nodes[AP].stop()
    server = f"--server=http://{regions.nodes[EU].address}"
    table = meridian("project", "usage", "shop", server, cwd=tmp_path)
    assert "member ap-1 has not sent its counts since" in table.stderr
    assert ["shop/app", str(pulls)] in [line.split() for line in table.stdout.splitlines()]

    regions.start(AP)
    eventually(lambda: figures(regions, "shop")[0] == pulls + 1)
    rows = list(csv.DictReader(meridian("project", "usage", "--csv", server, cwd=tmp_path).stdout.splitlines()))
    assert [row["value"] for row in rows if (row["project"], row["metric"]) == ("shop", "pulls")] == [str(pulls + 1)]
    assert not [row for row in rows if "has not sent" in row["note"]]


def test_report_matches_known_pushes_and_pulls(tmp_path: Path) -> None:
    with isolated_regions(tmp_path) as regions:
        regions.nodes[EU].change_settings(default_copies=2)
        eu, us, ap = regions.clients
        eventually(lambda: regions.nodes[EU].api("/usage").is_success)  # The cluster has raised its version.
        residency = document("ResidencyRule", "not-ap", {"repositories": ["web/**"], "denied_regions": ["ap"]})
        one_copy = document("DurabilityRule", "one-copy", {"repositories": ["twin/**"], "copies": 1})
        retry_on_503(lambda: regions.nodes[EU].api("/apply", {"resources": [residency, one_copy]})).raise_for_status()

        # The default second copy of this blob can go only to us.
        push_blob(eu, noise(70_000, 1), "web/site")
        eventually(lambda: figures(regions, "web") == (0, {"eu": 70_000, "us": 70_000, "ap": 0}, {"us": 70_000}))

        layer = noise(300_000, 2)
        push_layers(eu, "v1", b"{}", layer, repository="shop/app")
        manifest = regions.get(EU, "v1", "shop/app")
        assert manifest
        config = json.loads(manifest)["config"]
        image_bytes = len(layer) + config["size"]
        eventually(lambda: sum(figures(regions, "shop")[1].values()) == 2 * image_bytes)  # The second copies.
        push_blob(eu, layer, "twin/app")
        for client in (us, ap):
            for digest in (config["digest"], digest_of(layer)):
                retry_on_503(lambda: client.get(f"/v2/shop/app/blobs/{digest}")).raise_for_status()  # noqa: B023
        stored = dict.fromkeys(("eu", "us", "ap"), image_bytes)
        eventually(lambda: figures(regions, "shop") == (1, stored, {"us": image_bytes, "ap": image_bytes}))
        assert figures(regions, "twin")[2] == {}, "a project is charged for another's pull of a shared layer"

        applied = regions.status(EU)["applied"]
        for region, count in PULLS.items():
            for _ in range(count):
                regions.clients[region].head("/v2/shop/app/manifests/v1").raise_for_status()
                assert regions.get(region, "v1", "shop/app") == manifest
        pulls = 1 + sum(PULLS.values())
        eventually(lambda: figures(regions, "shop")[0] == pulls)
        assert regions.status(EU)["applied"] - applied < 30

        def leader_metrics() -> str:
            return regions.nodes[regions.leader()].admin("/metrics").text

        eventually(lambda: f'meridian_project_stored_bytes{{project="shop"}} {3.0 * image_bytes}' in leader_metrics())

        check_forwarded_upload(regions)
        check_stopped_member(regions, pulls, tmp_path)
