"""The container image, and the Compose file that runs it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.install_syft import VERSION as SYFT_VERSION
from tests.security.images import spring_boot_image
from tests.support.deploy.containers import Podman, private_podman
from tests.support.deploy.image import HARDENED, IMAGE, admin_client, build_image, can_log_in, configure_node
from tests.support.deploy.tools import ROOT, run
from tests.support.oci_client import push_image
from tests.support.security.advisories import osv_record, osv_zip
from tests.support.security.images import image_of
from tests.support.security.remote import push
from tests.support.waiting import eventually

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def podman() -> Iterator[Podman]:
    with private_podman() as podman:
        build_image(podman)
        yield podman


@pytest.mark.parametrize(
    ("user", "user_options"),
    [(10001, []), (1000680000, ["--user=1000680000:0", "--passwd=false"])],
    ids=["default user", "arbitrary user"],
)
def test_image_serves_a_push_without_privileges_and_keeps_it_in_its_volume(
    podman: Podman, tmp_path: Path, user: int, user_options: list[str]
) -> None:
    address, options = configure_node(tmp_path)
    # Podman gives a new volume to the container's user, so the image's own user creates it.
    volume = f"--volume=data-{user}:/var/lib/meridian"
    podman("run", "--network=none", volume, IMAGE, "version")
    options += [*user_options, volume]
    with admin_client(address, tmp_path / "tls.crt") as client:
        container = podman("run", "--detach", *options, IMAGE)
        eventually(lambda: can_log_in(client), 180)
        manifest = push_image(client, "v1")
        assert client.get("/v2/team/app/manifests/v1", auth=None).status_code == 401
        status = podman("exec", container, "cat", "/proc/1/status")
        assert f"Uid:\t{user}\t{user}" in status
        assert "1000680000" not in podman("exec", container, "cat", "/etc/passwd")
        assert "CapBnd:\t0000000000000000" in status
        podman("exec", container, "meridian", "admin", "node-status")
        podman("stop", "--time=35", container)
        assert podman("wait", container) == "0"

        podman("run", "--detach", *options, IMAGE)
        eventually(lambda: can_log_in(client), 180)
        assert client.get("/v2/team/app/manifests/v1").content == manifest
        assert client.get(f"/v2/team/app/blobs/{json.loads(manifest)['layers'][0]['digest']}").content == b"v1" * 100


def test_push_of_a_spring_boot_application_finds_spring4shell(podman: Podman, tmp_path: Path) -> None:
    """The advisory is written by hand, with one range of the real one."""
    advisory = osv_record(
        "GHSA-36p3-wjmg-h94x",
        "Maven",
        "org.springframework:spring-beans",
        introduced="5.3.0",
        fixed="5.3.18",
        severity="critical",
        aliases=["CVE-2022-22965"],
    )
    osv_zip(tmp_path / "Maven.zip", advisory)
    application = image_of(*(layer.read_bytes() for layer in spring_boot_image()))
    address, options = configure_node(tmp_path)

    with admin_client(address, tmp_path / "tls.crt") as client:
        container = podman("run", "--detach", *options, IMAGE)
        eventually(lambda: can_log_in(client), 180)
        podman("exec", container, "meridian", "advisories", "import", "/secrets/Maven.zip")
        push(client, "team/shop", application, "v1")
        eventually(lambda: client.get("/api/v1/scans/team/shop?reference=v1").json()["status"] != "pending", 180)

    report = json.loads(podman("exec", container, "meridian", "image", "scan", "team/shop:v1", "--json"))
    (finding,) = report["findings"]
    assert (finding["id"], finding["version"], finding["fixed_in"]) == ("CVE-2022-22965", "5.3.13", "5.3.18")
    assert report["catalogers"][0].endswith(f"syft {SYFT_VERSION}")
    assert "Apache License" in podman("exec", container, "cat", "/opt/meridian/share/licenses/syft/src/LICENSE")
    podman("stop", "--time=35", container)


def test_group_0_may_write_to_the_data_directory_of_the_image(podman: Podman) -> None:
    options = ("--network=none", "--user=1000680000:0", "--passwd=false", "--image-volume=ignore")
    podman("run", *options, "--entrypoint=sh", IMAGE, "-c", 'mkdir /var/lib/meridian/data "$HOME/.config"')


def test_image_refuses_to_start_without_tls(podman: Podman) -> None:
    result = podman.unchecked("run", "--network=none", *HARDENED, IMAGE)
    assert result.returncode != 0
    assert "without TLS" in result.stderr


def test_services_of_the_compose_file_have_valid_configurations(podman: Podman) -> None:
    """Compose needs a Docker engine, so this runs each service's container with the settings that Compose reports."""
    compose = run("docker-compose", "--file", ROOT / "deploy/container/compose.yaml", "config", "--format=json")
    services = json.loads(compose)["services"]

    def run_service(name: str, *command: str) -> None:
        options = [f"--env={key}={value}" for key, value in services[name].get("environment", {}).items()]
        options += [f"--volume={each['source']}:{each['target']}" for each in services[name]["volumes"]]
        podman("run", "--network=none", *HARDENED, *options, f"--entrypoint={command[0]}", IMAGE, *command[1:])

    run_service("secrets", *services["secrets"]["entrypoint"], *services["secrets"]["command"])
    for region in ("eu", "us", "ap"):
        run_service(region, "meridian", "config", "check")
        assert [port["host_ip"] for port in services[region]["ports"]] == ["127.0.0.1"]
