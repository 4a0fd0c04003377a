"""A cluster of release 0.10 that uses every feature is upgraded under load, and a backup of it is restored.

The steps are those of docs/how-to/upgrade.md. The checks of the features are in tests/support/upgrade/features.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TypeVar

import httpx
import pytest

from chaos.harness import oci
from chaos.harness.access import create_robot
from consensus.version import RELEASE
from node.pki.ca import encode_key, generate_key
from tests.support.cli import succeeds
from tests.support.membership.checks import wait_for_voters
from tests.support.nodes import wait_until_ready
from tests.support.oci_client import retry_on_503
from tests.support.storage.buckets import BUCKET
from tests.support.upgrade.deployment import PASSPHRASE, Check, Deployment, Stage, eventually, running_deployment
from tests.support.upgrade.features import content, identity, operations, security
from tests.support.upgrade.load import PushedImage, RegistryLoad, RetryingClient, TlsLogin
from tests.support.upgrade.old_build import extract_release
from tests.support.upgrade.operator import Operator
from tests.support.upgrade.previous_release import OLD_RELEASE, features_of, install, run_old, start_old

pytestmark = [pytest.mark.slow, pytest.mark.exclusive, pytest.mark.timeout(1800)]

FEATURES = (*security.FEATURES, *identity.FEATURES, *operations.FEATURES, *content.FEATURES)
LOAD_PAUSE_SECONDS = 2.0

T = TypeVar("T")


def run_all(title: str, tasks: Iterable[Callable[[], T]]) -> list[T]:
    """Run several tasks at a time, and raise all their errors together."""
    with ThreadPoolExecutor(6) as pool:
        futures = [pool.submit(task) for task in tasks]
    outcomes = [future.exception() for future in futures]
    errors = [error for error in outcomes if error]
    if errors:
        raise BaseExceptionGroup(title, errors)
    return [future.result() for future in futures]


def use_every_feature(deployment: Deployment, old_build: Path) -> list[Check]:
    """Start the previous release, set up each of its features and resource kinds, and return the checks."""
    declared = features_of(old_build)
    assert {feature.__name__ for feature in FEATURES} == set(declared)

    start_old(old_build, *deployment.nodes)
    wait_for_voters(deployment.cluster, *deployment.cluster.nodes)
    deployment.credentials = create_robot(deployment.writer, "operator", "admin")
    checks = run_all("the setup failed", [partial(feature, deployment) for feature in FEATURES])

    used_kinds = {resource["kind"] for resource in deployment.call("GET", "/resources", limit=1000)["items"]}
    assert used_kinds == {kind for kinds in declared.values() for kind in kinds}
    return [*checks, partial(check_refusals, deployment)]


def check_stage(deployment: Deployment, checks: list[Check], stage: Stage, *, leader: str, writer: str) -> None:
    asyncio.run(deployment.cluster.move_leader(leader))
    deployment.stage = stage
    deployment.writer = deployment.cluster[writer]
    run_all(f"checks failed at the stage {stage}", checks)


def check_refusals(deployment: Deployment) -> None:
    for request, regions, reason in deployment.refusals:
        for client in deployment.clients(*regions):
            response = retry_on_503(partial(oci.send, client, request))
            assert response.is_client_error, (request, response.text)
            assert reason in response.text, request


@contextmanager
def trying_forbidden_requests(deployment: Deployment) -> Iterator[None]:
    """Keep sending the requests that policies forbid, also to members that are starting. None may succeed."""
    stop = threading.Event()

    def keep_trying(region: str) -> None:
        requests = [request for request, regions, _ in deployment.refusals if region in regions]
        node = deployment.cluster[region]
        last_healthy_process = None
        with deployment.client(node) as client:
            while not stop.wait(LOAD_PAUSE_SECONDS):
                with suppress(httpx.TransportError):
                    if client.get("/healthz").is_success:
                        last_healthy_process = node.process
                    elif node.process is last_healthy_process:
                        continue  # A drain waits for requests to end, so they pause until the restart.

                    for request in requests:
                        response = oci.send(client, request)
                        assert response.is_client_error or response.status_code == 503, (region, request)

    with ThreadPoolExecutor() as pool:
        futures = [pool.submit(keep_trying, region) for region in deployment.cluster.nodes]
        try:
            yield
        finally:
            stop.set()
    for future in futures:
        future.result()


def install_by_hand(deployment: Deployment, region: str, build: Path | None, load: RegistryLoad) -> None:
    deployment.call("POST", f"/regions/{region}/drain")
    eventually(lambda: deployment.call("GET", f"/regions/{region}/drain")["safe_to_stop"], 180)
    install(build, deployment.cluster[region], load)
    deployment.call("DELETE", f"/regions/{region}/drain")


def upgrade_with_one_command(deployment: Deployment, load: RegistryLoad) -> None:
    operator = Operator(deployment.cluster, deployment.directory, "eu")
    options = ("--drain", f"--release={RELEASE}")
    code, output = operator.upgrade(*options, action=lambda name: install(None, deployment.cluster[name], load))
    assert code == 0, output


def remove_hold(deployment: Deployment) -> None:
    succeeds(deployment.writer.directory, "delete", "UpgradePolicy", "default")
    eventually(lambda: all(node.is_upgraded() for node in deployment.nodes))


def backup_arguments(deployment: Deployment) -> list[str]:
    """Return the arguments that name an encrypted destination in the bucket."""
    passphrase_file = deployment.directory / "passphrase"
    passphrase_file.write_text(PASSPHRASE)
    query = f"endpoint={deployment.s3.endpoint}&credentials={deployment.s3.credentials}&path_style=true"
    return [f"s3://{BUCKET}/backups?{query}", f"--passphrase-file={passphrase_file}"]


def restore(deployment: Deployment) -> None:
    """Replace the cluster with one that this build restores, and leave its members stopped."""
    deployment.cluster.kill(deployment.cluster.nodes)
    key_file = deployment.directory / "ca.key"
    key_file.write_bytes(encode_key(generate_key()))
    no_certificate = dict.fromkeys(("cluster.ca", "cluster.certificate", "cluster.key"))
    deployment.configure_cluster("restored", {**no_certificate, "cluster.ca_key": str(key_file)})
    succeeds(deployment.writer.directory, "backup", "restore", *backup_arguments(deployment))


def assert_nothing_lost(deployment: Deployment, login: TlsLogin, images: list[PushedImage]) -> None:
    """Pull each image, from the members in turn."""
    for position, node in enumerate(deployment.nodes):
        with closing(RetryingClient([node.address], login=login)) as client:
            for image in images[position :: len(deployment.nodes)]:
                client.pull(image)


def test_every_feature_works_throughout_an_upgrade_and_after_a_restore(tmp_path: Path) -> None:
    old_build = extract_release(OLD_RELEASE, tmp_path / "old")
    with running_deployment(tmp_path) as deployment:
        check = partial(check_stage, deployment, use_every_feature(deployment, old_build))
        login = TlsLogin(deployment.tls, deployment.credentials)
        addresses = [node.address for node in deployment.nodes]
        load = RegistryLoad(addresses, login=login, pause_seconds=LOAD_PAUSE_SECONDS, follows_health=True)
        with load, trying_forbidden_requests(deployment):
            check(Stage.BEFORE, leader="eu", writer="us")
            load.wait_for_progress()
            pushed_before_backup = list(load.pushed)
            run_old(old_build, deployment.cluster["eu"], "backup", "create", *backup_arguments(deployment))

            install_by_hand(deployment, "us", None, load)
            check(Stage.OLD_LEADER, leader="eu", writer="us")
            check(Stage.NEW_LEADER, leader="us", writer="eu")
            install_by_hand(deployment, "us", old_build, load)
            check(Stage.ROLLED_BACK, leader="us", writer="us")

            upgrade_with_one_command(deployment, load)
            check(Stage.HELD, leader="eu", writer="ap")
            remove_hold(deployment)
            check(Stage.RAISED, leader="eu", writer="us")
        assert not load.failures
        assert_nothing_lost(deployment, login, load.pushed)

        restore(deployment)
        with trying_forbidden_requests(deployment):
            for node in deployment.nodes:
                node.start()
            wait_until_ready(*deployment.nodes)
            wait_for_voters(deployment.cluster, *deployment.cluster.nodes)
            remove_hold(deployment)
            check(Stage.RESTORED, leader="eu", writer="us")
        assert_nothing_lost(deployment, login, pushed_before_backup)
