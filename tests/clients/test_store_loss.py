"""With default settings, real clients push while one store is destroyed at a random moment. No image is lost."""

from __future__ import annotations

import itertools
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.clients.layouts import Layout, layer
from tests.clients.workspace import Workspace
from tests.support.nodes import running_cluster, use_default_copies, wait_until_ready
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CLUSTERS = 6  # For each layout. A replaced store fetches all earlier images, so each cluster has only a few rounds.
ROUNDS = 6
LAYOUTS = {
    "three-regions": (("eu-1", "us-1", "ap-1"), {}),
    "one-region": (("eu-1", "eu-2", "eu-3"), {}),
    "two-data-centers": (("eu-1", "us-1", "cloud-1"), {"cloud-1": "witness"}),
}
CLIENTS = ("crane", "skopeo", "oras")


class Pusher:
    """Pushes new images with one client, and remembers those that were acknowledged."""

    def __init__(self, directory, client):
        self._directory = directory
        self._client = client
        self._workspace = Workspace(directory / "home", "127.0.0.1:1")
        self._numbers = itertools.count()
        self.acknowledged = {}  # The blobs and the manifest of each image, by its path and tag.

    def push_until(self, stopped, node):
        while not stopped.is_set():
            self.push(node)

    def push(self, node):
        number = next(self._numbers)
        images = Layout(self._directory / str(number))
        sizes = (100, random.choice((20_000, 1_500_000)))
        digest = images.tag("it", images.add_image(layers=[layer({"file": os.urandom(size)}) for size in sizes]))
        source = f"{images.directory}:it"
        image = f"team/{self._client}:v{number}"
        target = f"{node.address}/{image}"
        commands = {
            "crane": ("push", "--insecure", images.directory, target),
            "skopeo": ("copy", "--preserve-digests", "--dest-tls-verify=false", f"oci:{source}", f"docker://{target}"),
            "oras": ("cp", "--from-oci-layout", "--to-plain-http", source, target),
        }
        is_acknowledged = self._workspace.run_unchecked(self._client, *commands[self._client]).returncode == 0
        if is_acknowledged:
            self.acknowledged[image] = images.tree(digest)
        return is_acknowledged


def assert_pulls(node, images):
    with node.client() as client:
        for image, contents in images.items():
            repository, tag = image.split(":")
            manifest = eventually(lambda path=f"/v2/{repository}/manifests/{tag}": served(client, path))
            assert manifest in contents.values()
            for digest, content in contents.items():
                if content != manifest:
                    assert client.get(f"/v2/{repository}/blobs/{digest}").content == content, (image, digest)


def served(client, path):
    """Return a manifest, or None during the election that follows the loss of a leader."""
    response = client.get(path, headers={"accept": "*/*"})
    return None if response.status_code == 503 or "meridian-stale" in response.headers else response.content


def has_two_copies_of_everything(node):
    report = node.api("/cluster/blobs").json()
    is_whole = all(member["reachable"] for member in report.get("members", ()))
    return is_whole and report.get("single_copy_blobs") == 0


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("repetition", range(CLUSTERS))
def test_every_acknowledged_image_survives_the_loss_of_a_store(tmp_path, layout, repetition):
    names, roles = LAYOUTS[layout]
    pushers = [Pusher(tmp_path / client, client) for client in CLIENTS]
    with (
        running_cluster(tmp_path, *names, gateways=1, roles=roles, relayed=(), prepare=use_default_copies) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        nodes = [cluster[name] for name in names if name not in roles]

        def warnings():
            return sum(node.count_events("push_has_one_copy") for node in nodes)

        all_images = {}
        for number in range(ROUNDS):
            victim, *survivors = random.sample(nodes, len(nodes))
            warnings_before = warnings()
            stopped = threading.Event()
            targets = (victim, victim, survivors[0])
            rotated = pushers[number % 3 :] + pushers[: number % 3]
            jobs = [
                pool.submit(pusher.push_until, stopped, node) for pusher, node in zip(rotated, targets, strict=True)
            ]

            eventually(lambda: rotated[0].acknowledged or rotated[1].acknowledged, poll_seconds=0.005)  # noqa: B023
            time.sleep(random.choice((0, random.random())))
            warnings_when_healthy = warnings()
            stopped.set()
            victim.wipe()
            assert warnings_when_healthy == warnings_before

            jobs[2].result()
            assert rotated[2].push(survivors[0])
            for pusher in pushers:
                assert_pulls(survivors[-1], pusher.acknowledged.copy())

            victim.start()
            wait_until_ready(victim)
            for job in jobs:
                job.result()  # A client may have retried until its member was back.
            eventually(lambda: all(map(has_two_copies_of_everything, nodes)), seconds=180, poll_seconds=0.2)
            for pusher in pushers:
                all_images |= pusher.acknowledged
                pusher.acknowledged.clear()

        assert_pulls(nodes[0], all_images)
        print(f"{layout}: {ROUNDS} stores destroyed, {len(all_images)} images pulled")
