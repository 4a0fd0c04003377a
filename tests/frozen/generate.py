"""Writes the archive of this release: `generate.py tests/frozen/RELEASE/data.tar.xz`. Never write one again.

Run this file in a scratch copy of the release, with that directory as PYTHONPATH and with syft and slapd. It changes
some constants there, so that no certificate expires and rare jobs run at once. The archive has:

- `eu`, `us` and `ap`: the data directories of a stopped cluster. `eu` has a snapshot, and the state of `us` lacks the
  end of its log.
- `backup`: an encrypted backup of that cluster.
- `commands.msgpack`: a log that has every command with every field, and the results of its entries.
- `expected.json`: the hashes, credentials, images and resources that a later release must find.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import msgspec

from chaos.harness.access import binding, call, create_robot, create_user
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess
from consensus.state.commands.codec import encode_result
from consensus.state.read.view import StateReader
from node.features.loaded import KINDS
from tests.support.cli import MERIDIAN, meridian
from tests.support.consensus.every_command import LogWriter, write_commands
from tests.support.consensus.state_node import open_state
from tests.support.identity.slapd import password_of, running_slapd
from tests.support.nodes import wait_until_ready
from tests.support.security import remote
from tests.support.security.advisories import osv_record
from tests.support.security.images import image_of, index_of, python_image, tag_attachment
from tests.support.security.layers import layer
from tests.support.security.signing import SigningKey
from tests.support.waiting import eventually

CONSTANTS = (
    ("node/pki/ca.py", "CA_VALIDITY_DAYS = 3650\n", "CA_VALIDITY_DAYS = 36500\n"),
    ("node/pki/ca.py", "RENEWED_VALIDITY_DAYS = 90 ", "RENEWED_VALIDITY_DAYS = 36000 "),
    ("node/features/identity/access/last_use.py", "CHECK_SECONDS = 600.0", "CHECK_SECONDS = 2.0"),
    ("node/features/identity/access/key_status.py", "CHECK_SECONDS = 60.0", "CHECK_SECONDS = 2.0"),
    ("node/features/placement/copies/outages.py", "ROUND_SECONDS = 30.0", "ROUND_SECONDS = 1.0"),
    ("node/features/placement/copies/outages.py", "RECORD_SECONDS = 60.0", "RECORD_SECONDS = 2.0"),
    ("node/features/operations/members/removal_checks.py", "SAVE_SECONDS = 2.0", "SAVE_SECONDS = 0.0"),
)
ADDRESSES = {"eu": "127.15.0.1", "us": "127.15.0.2", "ap": "127.15.0.3", "sa": "127.15.0.4"}  # sa is removed.
PASSPHRASE = "the passphrase of the backup"
NEVER = "2100-01-01T00:00:00Z"
URL = "https://127.0.0.1:9"  # Nothing listens here.
UNUSED = ["unused/**"]
WEBHOOK_SECRET = "whsec_dGhlIHNlY3JldCBvZiB0aGUgd2ViaG9vaw=="


def resources(key, pinned):
    """Return a document of every kind, except those that the accounts have."""
    signers = {"public_keys": [key.public_pem]}
    login = {"url": URL, "username": "meridian", "password": "a password"}
    specs = [
        ("Project", "team", {"description": "Zoë's team"}),
        ("Group", "developers", {"members": ["user:bob"]}),
        ("Role", "signer", {"actions": ["pull", "push", "pull-unverified"]}),
        ("RateLimit", "accounts", {"subjects": ["authenticated"], "requests_per_second": 500, "burst": 2000}),
        ("WorkloadIdentity", "ci", {"issuer": URL, "audience": "registry", "claims": {"sub": ["main"]}}),
        ("OidcProvider", "corp", {"issuer": URL, "client_id": "meridian", "client_secret": "a client secret"}),
        (
            "LdapProvider",
            "staff",
            {
                "url": "ldaps://127.0.0.1:9",
                "user_base_dn": "dc=example,dc=com",
                "bind_dn": "cn=meridian",
                "bind_password": "a password",
            },
        ),
        ("AdmissionPolicy", "signed", {"repositories": ["signed/**"], "require_signature": signers}),
        ("AdmissionPolicy", "safe", {"repositories": ["safe/**"], "vulnerabilities": {"deny_severity": "high"}}),
        ("AdvisorySource", "internal", {"url": f"{URL}/all.zip"}),
        ("BackupSchedule", "nightly", {"destination": "/mnt/backups", "interval": "1d", "passphrase": PASSPHRASE}),
        ("DrillSchedule", "monthly", {"drill": "region-loss", "schedule": "0 3 1 * *", "window": "5s"}),
        ("Mirror", "cloud", {**login, "repositories": UNUSED, "paused": True}),
        ("ReplicationRule", "prod", {"repositories": ["prod/**"], "regions": ["eu", "us", "ap"]}),
        ("ResidencyRule", "hr", {"repositories": ["hr/**"], "denied_regions": ["ap"]}),
        ("BandwidthLimit", "us", {"targets": ["us"], "bytes_per_second": 25_000_000}),
        ("DurabilityRule", "prod", {"repositories": ["prod/**"], "copies": 2, "wait_on_push": True}),
        ("RetentionPolicy", "builds", {"repositories": ["builds/**"], "tags": ["*"], "keep_last": 1}),
        ("Pin", "running", {"repository": "team/app", "digest": pinned, "expires": NEVER, "reason": "in use"}),
        ("TagRule", "releases", {"repositories": ["prod/**"], "immutable": ["v*"]}),
        ("Quota", "small", {"max_tags": 1}),
        ("ExternalScanner", "trivy", {"repositories": UNUSED, "url": URL, "registry_url": URL}),
        (
            "VulnerabilityException",
            "accepted",
            {"repositories": UNUSED, "vulnerabilities": ["CVE-2020-1"], "owner": "a", "reason": "b", "expires": NEVER},
        ),
        ("VexSource", "vendor", {"repositories": UNUSED, "signers": signers}),
        ("Upstream", "hub", {**login, "prefix": "hub"}),
        ("Webhook", "deploy", {"url": URL, "repositories": UNUSED, "secret": WEBHOOK_SECRET}),
    ]
    documents = [{"kind": kind, "name": name, "spec": spec} for kind, name, spec in specs]
    return [*documents, binding("developers", "group:developers", "reader", "team/**")]


def run(node, *arguments):
    result = meridian(*arguments, cwd=node.directory, MERIDIAN_CONFIG=str(node.config_file))
    assert result.returncode == 0, result
    return result.stdout


def enroll(node, *arguments):
    """Start a node with `cluster create` or `cluster join`."""
    with node.log_file.open("ab") as log:
        command = [*KILL_ON_PARENT_EXIT, *MERIDIAN, "cluster", *arguments, "--config", node.config_file]
        node.process = subprocess.Popen(command, stdout=log, stderr=log)
    wait_until_ready(node)


def push_images(nodes, admin, key):
    """Push images in every region, and return their digests by `REPOSITORY:REFERENCE`."""
    images = {}

    def push(region, repository, image, tag=""):
        with nodes[region].client() as client:
            client.auth = admin
            digest = remote.push(client, repository, image, tag)
        images[f"{repository}:{tag or image.tag or digest}"] = digest
        return image

    def new_image(text):
        return image_of(layer({"file": text}))

    push("eu", "team/app", new_image("replaced"), "v1")
    push("eu", "team/app", new_image("eu"), "v1")
    push("us", "team/app", index_of(new_image("amd64"), new_image("arm64")), "multi")
    push("ap", "team/app", new_image("untagged"))
    push("ap", "team/large", image_of(layer({"file": bytes(1024**2)}, compression="none")), "v1")
    push("sa", "team/app", new_image("of a former member"), "sa")
    push("us", "prod/app", new_image("release"), "v1")
    push("eu", "hr/app", new_image("resident"), "v1")
    push("eu", "small/app", new_image("small"), "v1")
    push("eu", "safe/app", python_image(jinja2="3.1.6"), "fixed")
    push("eu", "safe/app", python_image(jinja2="2.10"), "vulnerable")
    push("eu", "signed/app", new_image("unsigned"), "unsigned")
    signed = push("us", "signed/app", new_image("signed"), "signed")
    push("us", "signed/app", tag_attachment(signed, key.tag_signature(signed.digest)))
    for tag in ("1", "2"):
        push("eu", "builds/app", new_image(tag), tag)
    del images["builds/app:1"]  # Retention removes it.
    return images


def read_state(node, function):
    with closing(StateReader(node.data_dir / "state")) as reader:
        return function(reader)


def has_kind(node, kind):
    query = "SELECT 1 FROM resource_kinds WHERE kind = ?"
    return read_state(node, lambda reader: reader.read_blocking(lambda txn: txn.query(query, kind)))


def lose_and_remove(eu, member):
    """Let a member fail, so that a scheduled drill is skipped. Then start it again, and remove it."""
    member.kill()
    remote.apply_resource(eu, "DrillSchedule", "monthly", drill="region-loss", schedule="* * * * *", window="10s")
    for kind in ("StoreOutage", "JobAccount", "DrillSkip"):
        eventually(partial(has_kind, eu, kind), 120)
    call(eu, "DELETE", "/resources/DrillSchedule/monthly")

    member.start()
    wait_until_ready(member)
    run(eu, "node", "remove", "sa")
    eventually(partial(has_kind, eu, "KeyReplacement"), 120)
    member.kill()


def fill_cluster(nodes, output):
    eu, us, *_ = nodes.values()
    logins = {"admin": create_user(eu, "alice", "admin"), "robot": create_robot(eu, "ci", "writer", ["team/**"])}
    logins["user"] = create_user(eu, "bob", "reader", ["prod/**"])
    eu.change_settings(history={"max_events": 500_000}, scan={"repositories": ["safe/**"]})
    remote.import_advisories(eu, osv_record("TEST-1", "PyPI", "jinja2", fixed="2.11", severity="critical"))

    assert us.stop() == 0
    shutil.copytree(us.data_dir / "state", us.directory / "earlier-state")
    us.start()
    wait_until_ready(us)

    with running_slapd(us.directory) as slapd, eu.client() as client:
        remote.apply_resource(eu, "LdapProvider", "staff", **slapd.spec)
        client.get("/token", auth=("staff/alice", password_of("alice"))).raise_for_status()

    key = SigningKey()
    images = push_images(nodes, logins["admin"], key)
    lose_and_remove(eu, nodes.pop("sa"))
    eu.apply(*resources(key, images["team/app:v1"]))
    call(eu, "POST", "/retention/runs", repositories="builds/**", confirm=True)
    for name, lifetime in (("token", {}), ("expiring", {"ttl_seconds": 86_400})):
        with eu.client() as client:
            token = client.post("/api/v1/tokens", json={"name": name, **lifetime}, auth=logins["admin"]).json()
            client.get("/v2/team/app/tags/list", auth=(token["username"], token["secret"])).raise_for_status()
    with eu.client() as client:
        client.auth = logins["admin"]
        client.get("/token").raise_for_status()
        assert remote.final_refusal(client, "safe/app", "vulnerable")
        assert not remote.final_refusal(client, "safe/app", "fixed")
        assert not remote.final_refusal(client, "signed/app", "signed")

    call(eu, "POST", "/regions/ap/drain")
    run(eu, "region", "warm", "ap", "--undrain")
    call(eu, "PUT", "/drill-runs/1", progress={"drill": "region-loss"})  # A real drill would push 100 MB.
    call(eu, "PUT", "/drill-runs/1", progress={"drill": "region-loss", "error": "the runner was stopped"})
    for kind in ("KeyUse", "KeyExpiryWarning", "BackupStatus"):
        eventually(partial(has_kind, eu, kind))

    checkpoint = call(eu, "POST", "/audit/checkpoints")
    (eu.directory / "passphrase").write_text(PASSPHRASE)
    run(eu, "backup", "create", str(output / "backup"), "--passphrase-file=passphrase")
    stored = [item for kind in KINDS for item in call(eu, "GET", f"/resources/{kind.name}")["items"]]
    return {"logins": logins, "images": images, "checkpoint": checkpoint, "resources": stored}


def write_cluster(work, output):
    with ExitStack() as stack:
        nodes = {}
        for name, host in ADDRESSES.items():
            settings = {"node.name": name, "node.region": name, "node.gateways": 1, "auth.mode": "rbac"}
            settings |= {"listen.raft": f"{host}:9200", "listen.peer_api": f"{host}:9300"}
            settings["outbound.allowed_networks"] = ["127.0.0.1"]
            nodes[name] = NodeProcess(work / name, {**settings, "cluster.address": f"{host}:9200/9300"})
            stack.callback(nodes[name].kill)

        eu, us, *_ = nodes.values()
        enroll(eu, "create")
        for node in list(nodes.values())[1:]:
            enroll(node, "join", run(eu, "cluster", "token", "create").split()[0])
        expected = fill_cluster(nodes, output)
        for node in nodes.values():
            assert node.stop() == 0

    expected["states"] = {name: read_state(node, StateReader.hash) for name, node in nodes.items()}
    shutil.rmtree(us.data_dir / "state")
    shutil.move(us.directory / "earlier-state", us.data_dir / "state")
    for name, node in nodes.items():
        shutil.copytree(node.data_dir, output / name, ignore=shutil.ignore_patterns("scratch", "*-shm"))
    return expected


def write_command_log(work, output):
    with open_state(work / "commands") as (state, reader):
        log = LogWriter(state, reader)
        write_commands(log)
        entries = [(entry.index, entry.payload, entry.is_noop, entry.is_membership) for entry in log.entries]
        results = list(map(encode_result, log.results))
        (output / "commands.msgpack").write_bytes(msgspec.msgpack.encode({"entries": entries, "results": results}))
        return state.hash()


def without_owner(member):
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main():
    assert os.environ["PYTHONPATH"] == str(Path.cwd())
    for file, old, new in CONSTANTS:
        Path(file).write_text(Path(file).read_text().replace(old, new))

    with tempfile.TemporaryDirectory() as directory:
        work = Path(directory)
        output = work / "output"
        output.mkdir()
        expected = write_cluster(work, output)
        expected |= {"passphrase": PASSPHRASE, "commands_hash": write_command_log(work, output)}
        (output / "expected.json").write_text(json.dumps(expected, indent=1))
        with tarfile.open(sys.argv[1], "w:xz") as archive:
            archive.add(output, ".", filter=without_owner)


if __name__ == "__main__":
    main()
