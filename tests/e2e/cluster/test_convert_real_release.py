"""The conversion of what the real 1.0.0rc1 writes during the test. This needs the repository's history."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from chaos.harness.etcd import EtcdCluster
from tests.support.cli import clean_environment, meridian
from tests.support.conversion import (
    FROZEN,
    PASSPHRASE,
    assert_images_pull,
    assert_logins_and_rules_work,
    convert_cluster,
    node_in,
    read_facts,
    run,
)
from tests.support.identity.issuer import CLIENT_ID, running_issuer
from tests.support.identity.slapd import password_of, running_slapd
from tests.support.storage import buckets
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

COMMIT = "e659fe8f"
VERIFIER = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"  # RFC 7636, appendix B.
CHALLENGE = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rc1")
    archive = subprocess.run(["git", "archive", COMMIT], cwd=FROZEN.parents[2], capture_output=True, check=True)
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return directory


def generate(release, directory, nodes):
    command = [sys.executable, "-P", FROZEN / "generate.py", directory, "--nodes", json.dumps(nodes)]
    subprocess.run(command, env=clean_environment({"PYTHONPATH": str(release)}), check=True, timeout=180)
    return read_facts(directory)


def start_old(release, *nodes):
    for node in nodes:
        node.use_source_root(release)
        node.start()
    for node in nodes:
        asyncio.run(node.wait_ready())


def stop_old(*nodes):
    for node in nodes:
        node.stop()
        node.use_source_root(None)


def assert_whole(nodes, facts, directory):
    for node in nodes:
        assert_images_pull(node, facts, facts["images"])
    assert_logins_and_rules_work(nodes[-1], facts)
    assert_token_works(nodes[-1], facts["token"])
    run(nodes[-1], "audit", "verify", "--checkpoint", directory / "checkpoint.jsonl")


def assert_token_works(node, token):
    with node.client() as client:
        assert client.get("/api/v1/auth/identity", auth=(token["username"], token["secret"])).status_code == 200
        grant = {"grant_type": "password", "username": token["username"], "password": token["secret"]}
        client.post("/token", data=grant).raise_for_status()


def test_cluster_on_etcd_is_created_only_on_the_member_with_the_newest_data(release, tmp_path):
    with EtcdCluster(tmp_path / "etcd", size=1) as etcd, ExitStack() as stack:
        settings = {"etcd.endpoints": etcd.endpoints}
        facts = generate(release, tmp_path, {"eu": settings, "us": settings})
        eu, us = (stack.enter_context(node_in(tmp_path / name)) for name in ("eu", "us"))
        start_old(release, us)
        us.apply({"kind": "Project", "name": "newest", "spec": {}})
        stop_old(us)

        for node in (eu, us):
            assert "new log in etcd" in run(node, "admin", "convert", "--yes")
        us.start()
        us.wait_for("node_waiting")
        refused = meridian("cluster", "create", "--no-start", "--config", str(eu.config_file), cwd=tmp_path)
        assert "it has newer data" in refused.stderr
        us.stop()
        convert_cluster(us, eu)

        assert_whole([us, eu], facts, tmp_path)
        assert eu.api("/resources/Project/newest").status_code == 200
        eventually(lambda: '"engine":"etcd"' in eu.api("/cluster/status").text)


def test_members_that_share_a_bucket(release, tmp_path):
    with buckets.with_bucket(tmp_path / "s3") as server, ExitStack() as stack:
        stores = {region: buckets.node_settings(buckets.settings(server, f"{region}/")) for region in ("eu", "us")}
        names = ("eu-1", "eu-2", "us")
        facts = generate(release, tmp_path, {name: stores[name[:2]] for name in names})
        nodes = [stack.enter_context(node_in(tmp_path / name)) for name in names]

        convert_cluster(*nodes)

        assert_whole(nodes, facts, tmp_path)
        run(nodes[0], "admin", "check")


def log_in_at_providers(node, issuer):
    """Return a personal access token of an LDAP user, and one of an OIDC user."""
    start = {"provider": "idp", "code_challenge": CHALLENGE, "redirect_uri": "http://127.0.0.1/callback", "state": "s"}
    with node.client() as client:
        started = client.post("/api/v1/auth/authorizations", json=start).raise_for_status().json()
        code = {"provider": "idp", "code": issuer.sign_in(started["url"]), "redirect_uri": started["redirect_uri"]}
        grants = [
            {"grant_type": "password", "username": "corp/alice", "password": password_of("alice")},
            {"grant_type": "authorization_code", "code_verifier": VERIFIER, **code},
        ]
        tokens = []
        for grant in grants:
            response = client.post("/token", data=grant | {"scope": "registry:api:*"})
            assert response.is_success, response.text
            headers = {"authorization": f"Bearer {response.json()['access_token']}"}
            created = client.post("/api/v1/tokens", json={"name": "ci"}, headers=headers)
            assert created.is_success, created.text
            tokens.append(created.json())
        return tokens


def test_standalone_node_with_identity_providers(release, tmp_path):
    facts = generate(release, tmp_path, {"eu": {"outbound.allowed_networks": ["127.0.0.1"]}})
    (tmp_path / "ldap").mkdir()
    with node_in(tmp_path / "eu") as node, running_slapd(tmp_path / "ldap") as slapd, running_issuer() as issuer:
        slapd.replace(f"cn=alice,{slapd.spec['user_base_dn']}", "objectClass", "inetOrgPerson", "extensibleObject")
        slapd.replace(f"cn=alice,{slapd.spec['user_base_dn']}", "pwdLastSet", "133000000000000000")
        oidc = {"issuer": issuer.url, "client_id": CLIENT_ID, "scopes": ["openid", "offline_access"]}
        start_old(release, node)
        node.apply(
            {"kind": "LdapProvider", "name": "corp", "spec": slapd.spec | {"group_base_dn": ""}},
            {"kind": "OidcProvider", "name": "idp", "spec": oidc},
        )
        tokens = log_in_at_providers(node, issuer)
        stop_old(node)

        run(node, "admin", "convert", "--yes")
        node.start()
        asyncio.run(node.wait_ready())

        assert_whole([node], facts, tmp_path)
        for token in tokens * 2:
            assert_token_works(node, token)
        refreshes = {request.form["refresh_token"] for request in issuer.requests if "refresh_token" in request.form}
        assert refreshes == {"refresh"}
        with node.client() as client:
            identity = client.get("/api/v1/auth/identity", auth=("corp/alice", password_of("alice")))
        assert "group:corp/admins" in identity.text
        assert node.errors_logged() == 0


def test_restored_backup_and_its_schedule(release, tmp_path):
    destination = tmp_path / "backup"
    facts = generate(release, tmp_path, {"eu": {"storage.backup_destinations": [str(destination)]}})
    passphrase = ("--passphrase-file", tmp_path / "passphrase")
    with node_in(tmp_path / "eu") as node:
        start_old(release, node)
        schedule = {"destination": str(destination), "passphrase": PASSPHRASE}
        node.apply({"kind": "BackupSchedule", "name": "daily", "spec": schedule})
        eventually(lambda: len(list(destination.glob("backups/*"))) == 2)
        stop_old(node)

        node.data_dir.rename(tmp_path / "lost")
        assert "backup restore" in run(node, "admin", "convert", "--yes")
        run(node, "backup", "restore", destination, *passphrase)
        node.start()
        asyncio.run(node.wait_ready())

        assert_whole([node], facts, tmp_path)
        eventually(lambda: len(list(destination.glob("backups/*"))) == 3)
        verified = meridian("backup", "verify", *map(str, (destination, *passphrase)), cwd=tmp_path)
        assert "backups verified: 3; damaged or missing files: 0" in verified.stdout
        assert node.errors_logged() == 0
