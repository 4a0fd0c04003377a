"""Tests unmodified skopeo and crane, which know only the global name, in a lab with PowerDNS."""

from __future__ import annotations

import asyncio
import itertools
import re
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.nameservers import GLOBAL_NAME, dns_unavailable_reason
from chaos.lab.topology import load_topology
from chaos.lab.wan import best_wan_kind
from tests.clients.layouts import Layout, layer, only_digest
from tests.support.cli import meridian
from tests.support.content import noise
from tests.support.waiting import eventually

CRANE = shutil.which("crane", path=Path(__file__).parents[3] / ".venv/tools/bin") or shutil.which("crane")
NO_DNS = dns_unavailable_reason(best_wan_kind()[0])
# The push and the pull command of each client. $1 is a directory with an OCI layout, and $2 is an image name.
COMMANDS = {
    "skopeo": (
        'skopeo copy --dest-tls-verify=false "oci:$1:latest" "docker://$REGISTRY_GLOBAL/$2"',
        'skopeo copy --src-tls-verify=false "docker://$REGISTRY_GLOBAL/$2" "oci:$1:latest"',
    ),
    "crane": (
        f'{CRANE} push --insecure "$1" "$REGISTRY_GLOBAL/$2"',
        f'{CRANE} pull --insecure --format=oci "$REGISTRY_GLOBAL/$2" "$1"',
    ),
}
NUMBERS = itertools.count()

pytestmark = [
    pytest.mark.skipif(bool(NO_DNS), reason=NO_DNS or "-"),
    pytest.mark.skipif(not (CRANE and shutil.which("skopeo")), reason="skopeo or crane is not installed"),
    pytest.mark.timeout(400),
]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    settings = LabSettings(access_log=True, default_copies=2, dns=True)
    with create_lab(load_topology(), tmp_path_factory.mktemp("lab"), settings=settings) as cluster:
        try:
            asyncio.run(cluster.start())
            yield cluster
        finally:
            asyncio.run(cluster.close())


def push_and_pull(lab: Lab, region: str, client: str, directory: Path) -> str:
    """Push a new image from a region and pull it back, without a retry. Return the name of its new repository."""
    name = f"{client}-{next(NUMBERS)}"
    source, destination = Layout(directory / name), directory / f"{name}-pulled"
    digest = source.tag("latest", source.add_image(seed=name, layers=[layer({"app": noise(300_000, name)})]))
    for script, layout in zip(COMMANDS[client], (source.directory, destination), strict=True):
        result = lab.run(region, "sh", "-c", script, "sh", str(layout), f"{name}:1", check=False, capture_output=True)
        assert result.returncode == 0, result.stderr.decode()
        assert b"retrying" not in result.stderr.lower()
    assert only_digest(destination) == digest
    return name


def served_by(lab: Lab, region: str, repository: str) -> set[str]:
    """Return the nodes that have logged a request for the repository from a client in `region`."""
    client = lab.nodes[region].address.rpartition(":")[0]
    return {
        name
        for name, node in lab.nodes.items()
        for each in node.events("request")
        if (each.get("repository"), each["client"]) == (repository, client) and not each["route"].startswith("peer")
    }


def expect_routes(lab: Lab, directory: Path, **routes: str) -> None:
    """Wait until each region's clients resolve the name to the given region, and check that both clients go there."""
    for region, target in routes.items():
        wait_for_answer(lab, region, target)
    with ThreadPoolExecutor(len(routes) * len(COMMANDS)) as pool:
        runs = [
            (each, pool.submit(push_and_pull, lab, each, client, directory)) for each in routes for client in COMMANDS
        ]
    for region, run in runs:
        assert served_by(lab, region, run.result()) == {routes[region]}


def wait_for_answer(lab: Lab, region: str, target: str) -> None:
    address = lab.nodes[target].address.rpartition(":")[0]
    lookup = ("getent", "hosts", GLOBAL_NAME)
    eventually(lambda: lab.run(region, *lookup, capture_output=True, text=True).stdout.split()[0] == address)


def manage(lab: Lab, *arguments: str) -> str:
    result = meridian(*arguments, f"--config={lab.nodes['us'].config_file}", cwd=lab.nodes["us"].directory)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_clients_reach_nearest_region_move_and_return(lab: Lab, tmp_path: Path) -> None:
    expect_routes(lab, tmp_path, eu="eu", us="us", ap="ap")
    assert lab.nameservers is not None
    subnets = [f"--subnet={region}={address}" for region, address in lab.nameservers.addresses.items()]
    manage(lab, "region", "dns", "check", GLOBAL_NAME, f"--nameserver={lab.nameservers.addresses['eu']}", *subnets)
    generated = manage(
        lab, "region", "dns", "generate", GLOBAL_NAME, f"--output-dir={tmp_path}", "--ns=ns.meridian.test"
    )
    assert f"ap ({lab.nameservers.addresses['ap']}) fails over to: us, eu" in generated
    lab.nodes["ap"].kill()
    expect_routes(lab, tmp_path, ap="us")
    start_upload = ("curl", "--noproxy", "*", "-si", "-XPOST", f"{GLOBAL_NAME}:5000/v2/app/blobs/uploads/")
    headers = lab.run("ap", *start_upload, capture_output=True, text=True).stdout
    assert re.search(rf"^location: (http://{GLOBAL_NAME}:5000)?/v2/app/", headers, re.MULTILINE), headers
    lab.nodes["ap"].start()
    expect_routes(lab, tmp_path, ap="ap")


def test_drain_and_stop_under_load_fail_no_request(lab: Lab, tmp_path: Path) -> None:
    is_done, pushed = threading.Event(), {client: list[str]() for client in COMMANDS}

    def load(client: str) -> None:
        while not is_done.is_set():
            pushed[client].append(push_and_pull(lab, "eu", client, tmp_path))

    def wait_for_two_more_images() -> None:
        counts = {client: len(names) + 2 for client, names in pushed.items()}
        eventually(lambda: any(run.done() for run in runs) or all(len(pushed[c]) >= n for c, n in counts.items()), 120)

    with ThreadPoolExecutor(len(COMMANDS)) as pool:
        runs = [pool.submit(load, client) for client in COMMANDS]
        try:
            wait_for_two_more_images()
            manage(lab, "region", "drain", "eu")
            assert lab.nodes["eu"].stop() == 0
            wait_for_two_more_images()
        finally:
            is_done.set()
    for run in runs:
        run.result()
    # The clients retry some failures silently, so the logs must show none either.
    requests = [each for node in lab.nodes.values() for each in node.events("request") if each.get("repository")]
    names = {name for each in pushed.values() for name in each}
    assert not [each for each in requests if each["repository"] in names and each["status"] >= 500]
    for client, (first, *_, last) in pushed.items():
        assert ("eu" in served_by(lab, "eu", first), served_by(lab, "eu", last)) == (True, {"us"})
        lab.run("ap", "sh", "-c", COMMANDS[client][1], "sh", str(tmp_path / client), f"{first}:1", capture_output=True)
