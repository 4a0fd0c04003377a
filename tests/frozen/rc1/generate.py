"""Writes a stopped cluster of 1.0.0rc1 and its backup. It runs with that release, and not with this one:

    git archive --prefix=rc1/ e659fe8f | tar -x -C /tmp
    PYTHONPATH=/tmp/rc1 .venv/bin/python -P tests/frozen/rc1/generate.py /tmp/frozen --pack tests/frozen/rc1/data.tar.xz

The directory gets one subdirectory for each node, `backup`, and `facts.json` with the images and the credentials.
No resource makes a node open a connection.
"""

import argparse
import asyncio
import json
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from chaos.harness.cluster import ProcessCluster, loopback_cluster
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.security.advisories import osv_record, osv_zip
from tests.support.security.images import index_of, python_image, referrer
from tests.support.security.signing import SigningKey

PASSWORD = "granite-otter-lantern-42"
PASSPHRASE = "the passphrase of the frozen backup"
DECADE_SECONDS = 3660 * 86400
SETTINGS = {"node.gateways": 1, "auth.mode": "rbac", "gc.grace_seconds": 7200}


def resources(url, signer):
    unused = {"repositories": ["unused/**"]}
    team = {"repositories": ["team/**"]}
    never = "2999-01-01T00:00:00Z"
    admission = {"require_signature": {"public_keys": [signer.public_pem]}, "vulnerabilities": {}}
    exception = {"owner": "alice", "reason": "unused", "expires": never, "packages": ["left[pad]"]}
    claims = {"sub": ["repo:team/app:*"], "actor": ["renovate[bot]"]}
    return {
        "AdmissionPolicy/signed": {"repositories": ["secure/**"], **admission},
        "AnomalyPolicy/default": {"ignored_principals": ["robot:ci"]},
        "BandwidthLimit/all": {"bytes_per_second": 100_000_000},
        "ClusterSettings/default": {"default_quota": {"max_tags": 500}},
        "CopyRule/durable": {**unused, "copies": 1},
        "DurabilityRule/durable": {"repositories": ["durable/**"], "copies": 2, "deadline_seconds": 30},
        "ExternalScanner/trivy": {**unused, "url": url, "registry_url": url, "authorization": "Bearer scanner"},
        "Group/developers": {"members": ["user:alice"]},
        "HistoryPolicy/default": {"rollback_window_seconds": DECADE_SECONDS, "event_retention_seconds": DECADE_SECONDS},
        "ImmutabilityRule/releases": {**team, "tags": ["v*"]},
        "Mirror/copy": {**unused, "url": url, "username": "mirror", "password": "mirror-secret", "paused": True},
        "OidcProvider/sso": {"issuer": url, "client_id": "meridian", "client_secret": "oidc-secret"},
        "PrefetchRule/team": unused,
        "Project/team": {"description": "The team."},
        "Quota/small": {"repositories": ["small/**"], "max_tags": 1},
        "RateLimit/all": {"requests_per_second": 10_000},
        "ReplicationRule/team": {**unused, "regions": ["eu", "us"], "copies": 1},
        "ResidencyRule/eu-only": {"repositories": ["eu-only/**"], "regions": ["us"]},
        "RetentionPolicy/old": {**unused, "keep_younger_than_seconds": 86400},
        "Role/puller": {"actions": ["pull"]},
        "RoleBinding/developers": {**team, "subjects": ["group:developers"], "role": "writer"},
        "ScanPolicy/default": {"repositories": ["secure/**"], "use_syft": False},
        "TagNamingRule/releases": {**team, "deny": ["latest"]},
        "UpgradePolicy/default": {"hold": True},
        "Upstream/hub": {"url": url, "prefix": "hub"},
        "VexSource/vendor": {**unused, "signers": {"public_keys": [signer.public_pem]}},
        "VulnerabilityException/pad": {**unused, **exception},
        "Webhook/chat": {**unused, "url": f"{url}/hook", "secret": "webhook-secret-webhook-secret", "paused": True},
        "WorkloadIdentity/actions": {"issuer": url, "audience": "meridian", "claims": claims},
    }


def meridian(node, *arguments, stdin=""):
    command = [sys.executable, "-P", "-m", "node.cli", *map(str, arguments), "--config", node.config_file]
    return subprocess.run(command, input=stdin, text=True, check=True, stdout=subprocess.PIPE).stdout


def request(node, method, path, user="admin", **options):
    with node.client() as client:
        response = client.request(method, path, auth=(user, PASSWORD), **options)
    assert response.is_success, (path, response.text)
    return response


def push(node, repository, image, tag=""):
    for child in image.children:
        push(node, repository, child)
    for blob in image.blobs:
        request(node, "POST", f"/v2/{repository}/blobs/uploads/?digest={digest_of(blob)}", content=blob)
    path = f"/v2/{repository}/manifests/{tag or image.digest}"
    request(node, "PUT", path, content=image.manifest, headers={"content-type": image.media_type})
    return [repository, tag or image.digest, image.digest]


def wait_for_status(node, path, status):
    for _ in range(300):
        with node.client() as client:
            response = client.get(path, auth=("admin", PASSWORD))
        if response.status_code == status and "yet" not in response.text:
            return
        time.sleep(0.2)
    raise TimeoutError(response.text)


def push_images(first, last, signer):
    signed = python_image(requests="2.32.0", idna="3.7")
    vulnerable = python_image(requests="2.0.0")
    for image, tag in ((signed, "good"), (vulnerable, "bad")):
        push(first, "secure/app", image, tag)
        push(first, "secure/app", referrer(image, signer.bundle_signature(image.digest)))

    release = python_image(app="1")
    images = [
        push(first, "team/app", release, "v1"),
        push(first, "team/app", referrer(release, signer.bundle_signature(release.digest))),
        push(first, "team/app", python_image(untagged="1")),
        push(first, "team/app", index_of(python_image(amd="1"), python_image(arm="1")), "multi"),
        push(last, "team/web", python_image(web="1"), "v1"),
        push(first, "small/app", python_image(small="1"), "one"),
        ["secure/app", "good", signed.digest],
    ]
    push(first, "team/app", python_image(deleted="1"), "deleted")
    request(first, "DELETE", "/v2/team/app/manifests/deleted")
    _, _, digest = push(first, "staging/old", python_image(renamed="1"), "v1")
    meridian(first, "repo", "rename", "staging/old", "staging/new", "--yes")
    meridian(first, "promote", "staging/new:v1", "--to", "team/promoted")
    push(first, "eu-only/app", python_image(resident="1"), "v1")
    wait_for_status(first, "/v2/secure/app/manifests/good", 200)
    wait_for_status(first, "/v2/secure/app/manifests/bad", 403)
    return [*images, ["staging/new", "v1", digest], ["team/promoted", "v1", digest]]


def fill(directory, nodes):
    first, last = nodes[0], nodes[-1]
    signer = SigningKey()
    meridian(first, "user", "create", "admin", "--role", "admin", "--password-stdin", stdin=PASSWORD)
    meridian(first, "user", "create", "alice", "--password-stdin", stdin=PASSWORD)
    specs = resources(f"https://{first.address}", signer)
    first.apply(*({"kind": key.split("/")[0], "name": key.split("/")[1], "spec": spec} for key, spec in specs.items()))
    robot = json.loads(meridian(first, "robot", "create", "ci", "--project", "team", "--role", "writer", "--json"))
    token = request(first, "POST", "/api/v1/tokens", "alice", json={"name": "laptop"}).json()

    record = osv_record("PYSEC-1", "PyPI", "requests", fixed="2.31.0", severity="critical")
    meridian(first, "advisories", "import", osv_zip(directory / "all.zip", record))
    images = push_images(first, last, signer)
    checkpoint = first.api("/audit/checkpoints", {}).raise_for_status().json()
    (directory / "checkpoint.jsonl").write_text(json.dumps(checkpoint) + "\n")
    (directory / "passphrase").write_text(PASSPHRASE)
    meridian(first, "backup", "create", directory / "backup", "--passphrase-file", directory / "passphrase")

    images.append(push(last, "team/late", python_image(late="1"), "v1"))  # No backup has copied its blobs.
    facts = {"password": PASSWORD, "robot": robot, "token": token, "images": images}
    (directory / "facts.json").write_text(json.dumps(facts, indent=1))


def use_small_pages(cluster, name):
    """Shrink a state, which is mostly empty pages. Its encrypted copy in the backup cannot be compressed."""
    cluster[name].stop()
    with closing(sqlite3.connect(cluster[name].data_dir / "state/db-1.sqlite")) as connection:
        connection.executescript("PRAGMA journal_mode = DELETE; PRAGMA page_size = 512; VACUUM")
    asyncio.run(cluster.start())
    asyncio.run(cluster.wait_ready())


def pack(directory, target):
    def anonymous(entry):
        entry.uid = entry.gid = 0
        entry.uname = entry.gname = ""
        return None if Path(entry.name).name in ("run", "node.log", "all.zip") else entry

    for config in directory.glob("*/meridian.toml"):
        config.write_text(config.read_text().replace(f"{config.parent}/", ""))
        shutil.rmtree(config.parent / "data/advisories", ignore_errors=True)
    with tarfile.open(target, "w:xz") as archive:
        archive.add(directory, ".", filter=anonymous)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("directory", type=Path)
    parser.add_argument("--pack", type=Path, help="The archive to write.")
    parser.add_argument("--nodes", type=json.loads, default={"eu": {}, "us": {}}, help="Further settings by node.")
    arguments = parser.parse_args()
    names = list(arguments.nodes)

    with ExitStack() as stack:
        if len(names) > 1:
            cluster = stack.enter_context(loopback_cluster(arguments.directory, names, SETTINGS, relayed=()))
        else:
            node = NodeProcess(arguments.directory / names[0], SETTINGS | {"node.region": names[0]})
            cluster = ProcessCluster("", {names[0]: node})
            stack.callback(node.kill)
        for name, settings in arguments.nodes.items():
            cluster[name].configure(settings)
        asyncio.run(cluster.start())
        if arguments.pack:
            use_small_pages(cluster, names[0])
        fill(arguments.directory, list(cluster.nodes.values()))
        for name in reversed(names):
            cluster[name].stop()

    if arguments.pack:
        pack(arguments.directory, arguments.pack)


if __name__ == "__main__":
    main()
