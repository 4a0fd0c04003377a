"""Real nodes of this build start from the data directories and the backup of each release."""

import json
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from chaos.harness.images import digest_of, references
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from chaos.harness.ports import lock_name
from consensus.raft.identity import Fingerprint
from consensus.version import MAX_CLUSTER_VERSION
from tests.support.cli import meridian
from tests.support.nodes import running_node, wait_until_ready
from tests.support.oci_client import push_image, retry_on_503
from tests.support.security.remote import final_refusal
from tests.support.waiting import eventually

pytestmark = pytest.mark.e2e

ADDRESSES = {"eu": "127.15.0.1", "us": "127.15.0.2", "ap": "127.15.0.3"}  # They are in the membership.
REFUSALS = {"safe/app:vulnerable": "TEST-1", "signed/app:unsigned": "it is not signed"}


def lock_addresses():
    with suppress(OSError):
        return lock_name("frozen-cluster")


def run(node, *arguments):
    result = meridian(*arguments, cwd=node.directory, MERIDIAN_CONFIG=str(node.config_file))
    assert result.returncode == 0, result
    return result.stdout


def pull(client, repository, reference):
    """Pull and verify everything that an image needs, and return its digest."""
    response = retry_on_503(lambda: client.get(f"/v2/{repository}/manifests/{reference}")).raise_for_status()
    for kind, digest in references(response.headers["content-type"], response.content):
        if kind == "manifest":
            assert pull(client, repository, digest) == digest
        else:
            blob = retry_on_503(lambda digest=digest: client.get(f"/v2/{repository}/blobs/{digest}"))
            assert digest_of(blob.content) == digest
    return digest_of(response.content)


def check_images(node, expected, denied=()):
    with node.client() as client:
        client.auth = tuple(expected["logins"]["admin"])
        for image, digest in expected["images"].items():
            repository, _, reference = image.partition(":")
            if image in REFUSALS:
                assert REFUSALS[image] in final_refusal(client, repository, reference)
            elif repository in denied:
                assert "residency" in final_refusal(client, repository, reference)
            else:
                assert final_refusal(client, repository, reference) == ""
                assert pull(client, repository, reference) == digest


def check_logins_and_rules(node, expected):
    logins = {name: tuple(login) for name, login in expected["logins"].items()}
    with node.client() as client:

        def status(repository, login):
            return retry_on_503(lambda: client.get(f"/v2/{repository}/manifests/v1", auth=login)).status_code

        assert status("team/app", None) == 401
        assert [status(name, logins["user"]) for name in ("team/app", "prod/app", "hr/app")] == [200, 200, 401]
        assert [status(name, logins["robot"]) for name in ("team/app", "prod/app")] == [200, 401]

        client.auth = logins["admin"]
        assert digest_of(push_image(client, "new")) == pull(client, "team/app", "new")
        assert "TagRule" in client.delete("/v2/prod/app/manifests/v1").text
        manifest = client.get("/v2/small/app/manifests/v1")
        headers = {"content-type": manifest.headers["content-type"]}
        assert "quota" in client.put("/v2/small/app/manifests/v2", content=manifest.content, headers=headers).text

    run(node, "tag", "restore", "builds/app:1")
    (node.directory / "checkpoint").write_text(json.dumps(expected["checkpoint"]))
    assert "events are intact" in run(node, "audit", "verify", "--checkpoint=checkpoint")
    eventually(lambda: node.api("/cluster/version").json()["cluster_version"] == MAX_CLUSTER_VERSION)


@pytest.mark.raft_only
def test_stopped_cluster_starts(frozen, expected, tmp_path):
    with ExitStack() as stack:
        stack.enter_context(eventually(lock_addresses, 200))
        nodes = {}
        for name, host in ADDRESSES.items():
            settings = {"node.name": name, "node.region": name, "node.gateways": 1, "auth.mode": "rbac"}
            settings |= {"listen.raft": f"{host}:9200", "listen.peer_api": f"{host}:9300"}
            settings["cluster.address"] = f"{host}:9200/9300"
            node = nodes[name] = NodeProcess(tmp_path / name, settings, prefix=KILL_ON_PARENT_EXIT)
            shutil.copytree(frozen / name, node.data_dir)
            Fingerprint(node.data_dir / "wal").renew({})  # A member does not start from a copy.
            stack.callback(node.kill)
            node.start()
        wait_until_ready(*nodes.values())

        check_images(nodes["us"], expected)
        check_images(nodes["ap"], expected, denied=["hr/app"])
        check_logins_and_rules(nodes["us"], expected)
        run(nodes["eu"], "admin", "check")
        assert [pid for pid in nodes["us"].pids() if "libsqlite3" in Path(f"/proc/{pid}/maps").read_text()] == []


def test_backup_is_restored(frozen, expected, tmp_path):
    with running_node(tmp_path, gateways=1, settings={"auth.mode": "rbac"}, start=False) as node:
        (tmp_path / "passphrase").write_text(expected["passphrase"])
        shutil.copytree(frozen / "backup", tmp_path / "backup")
        for command in ("verify", "restore"):
            run(node, "backup", command, "backup", "--passphrase-file=passphrase")
        node.start_and_wait()

        check_images(node, expected)
        check_logins_and_rules(node, expected)
        run(node, "backup", "create", "backup", "--passphrase-file=passphrase")  # This needs every secret.
