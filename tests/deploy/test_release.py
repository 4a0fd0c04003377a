"""The files that `make release` builds. Other tests run clusters from the wheel and from the bundle."""

from __future__ import annotations

import filecmp
import json
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
from packageurl import PackageURL
from packaging.requirements import Requirement

from consensus.version import RELEASE, SEMANTIC_VERSION
from deploy.install_syft import VERSION as SYFT_VERSION
from tests.support.deploy.containers import BASE_IMAGE, Podman, private_podman
from tests.support.deploy.image import admin_client, can_log_in, configure_node, offline_options
from tests.support.deploy.tools import ROOT, run
from tests.support.oci_client import push_image
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(1800)

WHEEL = f"meridian_registry-{RELEASE}-py3-none-any.whl"
BUNDLE = f"meridian-{RELEASE}-linux-x86_64.tar.gz"
BUNDLE_SBOM = f"meridian-{RELEASE}-linux-x86_64.cdx.json"
IMAGE = f"meridian-{RELEASE}-image-x86_64.oci.tar"
IMAGE_SBOM = f"meridian-{RELEASE}-image-x86_64.cdx.json"
CHART = f"meridian-{SEMANTIC_VERSION}.tgz"
IMAGE_NAME = f"localhost/meridian:{RELEASE}"


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory of a release. `make test-deploy` has already run `make dist`, which needs a network."""
    if not (ROOT / "dist" / WHEEL).exists():
        pytest.skip("run `make dist`")
    directory = tmp_path_factory.mktemp("release") / "files"
    with private_podman() as builder:
        options = shlex.join(offline_options(builder))
        settings = (f"RELEASE_DIR={directory}", f"BASE_IMAGE={BASE_IMAGE}", f"IMAGE_OPTIONS={options}")
        run("make", "--old-file=dist", "release", *settings, cwd=ROOT, variables=builder.variables, seconds=1500)
    return directory


@pytest.fixture(scope="module")
def podman(release: Path) -> Iterator[Podman]:
    """A Podman that has the image only from its archive."""
    with private_podman() as podman:
        podman("load", "--input", release / IMAGE)
        yield podman


def packages_in(sbom: Path, package_type: str) -> set[str]:
    """Return the packages of one type, such as "pypi", as NAME==VERSION."""
    components = json.loads(sbom.read_text())["components"]
    urls = [PackageURL.from_string(component["purl"]) for component in components if "purl" in component]
    return {f"{url.name}=={url.version}" for url in urls if url.type == package_type}


def test_checksums_cover_every_file(release: Path) -> None:
    files = {WHEEL, BUNDLE, BUNDLE_SBOM, IMAGE, IMAGE_SBOM, CHART}
    assert {file.name for file in release.iterdir()} == {*files, "SHA256SUMS"}
    checked = run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=release, variables={"LC_ALL": "C"})
    assert set(checked.splitlines()) == {f"{file}: OK" for file in files}


@pytest.mark.parametrize("name", [BUNDLE_SBOM, IMAGE_SBOM])
def test_sbom_is_valid_and_lists_meridian_its_locked_packages_and_syft(release: Path, name: str) -> None:
    sbom = release / name
    text = sbom.read_text()
    assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(text) is None
    assert json.loads(text)["metadata"]["component"]["version"] == RELEASE
    assert str(release) not in text

    entries = (ROOT / "requirements.lock").read_text().splitlines()
    requirements = [Requirement(entry.removesuffix("\\")) for entry in entries if not entry.startswith(" ")]
    needed = [package for package in requirements if not package.marker or package.marker.evaluate()]
    locked = {f"{package.name}{package.specifier}" for package in needed}
    assert packages_in(sbom, "pypi") >= {*locked, f"meridian-registry=={RELEASE}"}
    assert f"syft==v{SYFT_VERSION}" in packages_in(sbom, "golang")
    assert "pkg:golang/github.com/anchore/stereoscope@v" in text  # A dependency of syft.


def test_sbom_of_the_image_lists_its_debian_packages(release: Path, podman: Podman) -> None:
    query = ("--show", "--showformat=${Package}==${Version}\n")
    installed = podman("run", "--network=none", "--entrypoint=dpkg-query", IMAGE_NAME, *query)
    assert packages_in(release / IMAGE_SBOM, "deb") == set(installed.split())


def test_image_has_the_version_and_serves_a_push(podman: Podman, tmp_path: Path) -> None:
    (image,) = json.loads(podman("inspect", IMAGE_NAME))
    assert image["Labels"]["org.opencontainers.image.version"] == RELEASE

    address, options = configure_node(tmp_path)
    container = podman("run", "--detach", *options, IMAGE_NAME)
    with admin_client(address, tmp_path / "tls.crt") as client:
        eventually(lambda: can_log_in(client), 180)
        manifest = push_image(client, "v1")
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        assert client.get("/api/v1/openapi.json").json()["info"]["version"] == RELEASE
    podman("stop", "--time=35", container)


def test_bundle_installs_the_wheel_without_a_network(release: Path, podman: Podman, tmp_path: Path) -> None:
    run("tar", "--extract", "--file", release / BUNDLE, "--directory", tmp_path)
    assert filecmp.cmp(tmp_path / "meridian/wheels" / WHEEL, release / WHEEL, shallow=False)

    # With SYSTEMD_OFFLINE, `systemctl daemon-reload` succeeds although systemd is not running.
    options = ("--network=none", "--env=SYSTEMD_OFFLINE=1", f"--volume={tmp_path}/meridian:/mnt:ro")
    output = podman("run", *options, BASE_IMAGE, "sh", "-c", "/mnt/install.sh && meridian local demo")
    assert f"installed meridian {RELEASE} " in output
    assert output.count("Pulled ") == 2


def test_chart_has_the_version_and_deploys_the_image(release: Path) -> None:
    chart = yaml.safe_load(run("helm", "show", "chart", release / CHART))
    assert (chart["version"], chart["appVersion"]) == (SEMANTIC_VERSION, RELEASE)

    values = {
        "region": "eu",
        "regions": {"eu": {"members": [{"address": "eu.test", "role": "voter"}]}},
        "image": {"repository": "localhost/meridian"},
    }
    packaged = run("helm", "template", release / CHART, "--values=-", stdin=json.dumps(values))
    assert IMAGE_NAME in packaged
    assert packaged == run("helm", "template", ROOT / "deploy/helm/meridian", "--values=-", stdin=json.dumps(values))
