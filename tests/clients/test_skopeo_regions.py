"""Runs skopeo directly against three regions, over TLS.

An image pushed to one region must be available from the others immediately, by tag and by digest, and no region may
return a stale tag. MERIDIAN_IMAGES sets the number of images. A soak test uses 100.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.clients.layouts import Layout, only_digest
from tests.clients.security import Security
from tests.clients.workspace import Workspace
from tests.support.regions import AP, EU, US, IsolatedRegions

IMAGES = int(os.environ.get("MERIDIAN_IMAGES", "2"))

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120 + 10 * IMAGES)]


@pytest.fixture
def repository_urls(regions: IsolatedRegions) -> list[str]:
    """The URL of the test repository in each region."""
    return [f"docker://{region.address}/team/app" for region in regions.nodes]


@pytest.fixture
def skopeo(tmp_path: Path, regions: IsolatedRegions, regions_security: Security) -> Workspace:
    """A workspace in which skopeo has logged in to every region."""
    workspace = Workspace(tmp_path / "home", "127.0.0.1:1", security=regions_security)
    username, secret = regions_security.robot
    for region in regions.nodes:
        workspace.run("skopeo", "login", f"--username={username}", "--password-stdin", region.address, stdin=secret)
    return workspace


def copy(skopeo: Workspace, source: str, target: str, *options: str) -> None:
    skopeo.run("skopeo", "copy", "--src-tls-verify=false", "--dest-tls-verify=false", *options, source, target)


def digest_at(skopeo: Workspace, image: str) -> str | None:
    """Return the digest that a tag points to, or None if the tag does not exist."""
    result = skopeo.run_unchecked("skopeo", "inspect", "--tls-verify=false", "--no-tags", "--format={{.Digest}}", image)
    if result.returncode:
        assert "manifest unknown" in result.stderr, result.stderr
        return None
    return result.stdout.strip()


def test_pushed_image_is_immediately_available_in_other_regions(
    skopeo: Workspace, repository_urls: list[str], tmp_path: Path
) -> None:
    for number in range(IMAGES):
        images, tag = Layout(tmp_path / f"{number}"), f"v{number}"
        digest = images.tag("it", images.add_image(seed=f"{number}"))
        copy(skopeo, f"oci:{images.directory}:it", f"{repository_urls[EU]}:{tag}")
        for region, reference in ((US, f":{tag}"), (AP, f"@{digest}"), (AP, f":{tag}"), (US, f"@{digest}")):
            output_dir = tmp_path / f"{number}-{region}-{reference[0] == ':'}"
            copy(skopeo, repository_urls[region] + reference, f"oci:{output_dir}:it")
            assert only_digest(output_dir) == digest
            assert Layout(output_dir).tree(digest) == images.tree(digest)


def test_no_region_returns_stale_tag(skopeo: Workspace, repository_urls: list[str], tmp_path: Path) -> None:
    images = Layout(tmp_path / "images")
    first, second = (images.tag(seed, images.add_image(seed=seed)) for seed in ("first", "second"))
    copy(skopeo, f"oci:{images.directory}:second", f"{repository_urls[EU]}:second")
    for _ in range(IMAGES):
        copy(skopeo, f"oci:{images.directory}:first", f"{repository_urls[EU]}:moving")
        assert digest_at(skopeo, f"{repository_urls[AP]}:moving") == first
        copy(skopeo, f"{repository_urls[US]}:second", f"{repository_urls[US]}:moving")
        assert digest_at(skopeo, f"{repository_urls[AP]}:moving") == second
        skopeo.run("skopeo", "delete", "--tls-verify=false", f"{repository_urls[AP]}:moving")
        assert digest_at(skopeo, f"{repository_urls[EU]}:moving") is None
        copy(skopeo, f"oci:{images.directory}:second", f"{repository_urls[EU]}:second")
