"""Nodes whose data 1.0.0rc1 wrote (see `tests/frozen/rc1/generate.py`), and checks that they work when converted."""

import asyncio
import json
import re
import tarfile
import tomllib
from contextlib import contextmanager
from pathlib import Path

from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_ports
from tests.support.cli import meridian
from tests.support.waiting import eventually

FROZEN = Path(__file__).parents[1] / "frozen/rc1"
PASSPHRASE = "the passphrase of the frozen backup"


def unpack(directory):
    """Unpack the frozen cluster, whose members are `eu` and `us`."""
    with tarfile.open(FROZEN / "data.tar.xz") as archive:
        archive.extraction_filter = lambda member, _: member
        archive.extractall(directory)
    return directory


def use_free_ports(directory):
    """Replace the ports in the configurations of the frozen members."""
    port = re.compile(r"(?<=[0-9][:/])[0-9]{4,5}")
    texts = {path: path.read_text() for path in directory.glob("*/meridian.toml")}
    old = set(port.findall("".join(texts.values())))
    new = dict(zip(old, map(str, free_ports(len(old))), strict=True))
    for path, text in texts.items():
        path.write_text(port.sub(lambda found: new[found[0]], text))


@contextmanager
def node_in(directory):
    """Yield the stopped node whose configuration is in a directory."""
    text = (directory / "meridian.toml").read_text()
    listen = tomllib.loads(text)["listen"]
    node = NodeProcess(directory, addresses=(listen["address"], listen["admin"]))
    node.config_file.write_text(re.sub("runtime_dir = .*", f'runtime_dir = "{node.runtime_dir}"', text))
    try:
        yield node
    finally:
        node.kill()


def run(node, *arguments):
    result = meridian(*map(str, arguments), "--config", str(node.config_file), cwd=node.directory)
    assert result.returncode == 0, (result, node.log_file.exists() and node.log_tail())
    return result.stdout


def convert_cluster(founder, *others):
    """Take the steps that `meridian admin convert` prints."""
    nodes = (founder, *others)
    for node in nodes:
        run(node, "admin", "convert", "--yes")
        node.environment["MERIDIAN_SUPERVISOR_CREATE_WAIT_SECONDS"] = "0"
        node.start()
    for node in nodes:
        node.wait_for("node_waiting")

    run(founder, "cluster", "create")
    asyncio.run(founder.wait_ready())
    tokens = run(founder, "cluster", "token", "create", "--count", len(others)).split()
    for node, token in zip(others, tokens, strict=True):
        run(node, "cluster", "join", token)
        asyncio.run(node.wait_ready())


def read_facts(directory):
    return json.loads((directory / "facts.json").read_text())


def assert_images_pull(node, facts, images):
    with node.client() as client:
        client.auth = ("admin", facts["password"])

        def pull(repository, reference, digest):
            response = client.get(f"/v2/{repository}/manifests/{reference}")
            assert digest_of(response.content) == digest, response.text
            manifest = response.json()
            for child in manifest.get("manifests", ()):
                pull(repository, child["digest"], child["digest"])
            for blob in [manifest["config"], *manifest["layers"]] if "config" in manifest else ():
                path = f"/v2/{repository}/blobs/{blob['digest']}"
                eventually(lambda: digest_of(client.get(path).content) == blob["digest"])  # noqa: B023

        for image in images:
            pull(*image)
        referrers = client.get(f"/v2/team/app/referrers/{images[0][2]}").json()["manifests"]
        assert [referrer["digest"] for referrer in referrers] == [images[1][2]]


def assert_logins_and_rules_work(node, facts):
    admin = ("admin", facts["password"])
    robot = (facts["robot"]["username"], facts["robot"]["secret"])
    alice = ("alice", facts["password"])
    with node.client() as client:

        def retag(repository, source, tag, auth):
            manifest = client.get(f"/v2/{repository}/manifests/{source}", auth=auth).raise_for_status()
            headers = {"content-type": manifest.headers["content-type"]}
            path = f"/v2/{repository}/manifests/{tag}"
            return client.put(path, content=manifest.content, headers=headers, auth=auth)

        assert retag("team/app", "multi", "new", robot).status_code == 201
        assert "immutable" in retag("team/app", "multi", "v1", alice).text
        assert "releases-2" in retag("team/app", "multi", "latest", alice).text
        assert "quota" in retag("small/app", "one", "two", admin).text.lower()
        assert "PYSEC-1" in client.get("/v2/secure/app/manifests/bad", auth=admin).text
        assert client.get("/v2/small/app/manifests/one", auth=alice).status_code in (401, 403)
        assert client.get("/v2/team/app/manifests/v1").status_code == 401

        history = client.get("/api/v1/repositories/staging/new/tags/v1/history", auth=admin).json()["items"]
        assert [event["type"] for event in history] == ["tag.set"]
        promotion = client.get("/api/v1/repositories/team/promoted/tags/v1/history", auth=alice)
        assert "promoted" in promotion.text
        assert "staging" not in promotion.text
