"""The work of a standalone node for an image of five new layers of 200 KB, counted in real processes."""

from __future__ import annotations

import os
from collections.abc import Iterator

import httpx
import pytest

from chaos.harness import access, oci
from chaos.harness.images import CONFIG, LAYER, build_manifest, descriptor_of, digest_of
from chaos.harness.node import NodeProcess
from tests.support.nodes import running_node
from tests.support.waiting import eventually
from tests.support.work.counts import Work, counting, record_work

IMAGES = 10
MAX_PYTHON_CALLS = 11_000  # In the gateway and the metadata server.
MAX_STATEMENTS = 60  # In the gateway.
MAX_FILE_JOBS = 12
MAX_ENTRIES = 2
PATCH_FACTOR = 1.3


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    with running_node(tmp_path_factory.mktemp("push-work"), gateways=1, settings=access.RBAC, start=False) as node:
        record_work(node, python_calls=True)
        node.start_and_wait()
        node.wait_for("controllers_started")
        yield node


@pytest.fixture(scope="module")
def client(node: NodeProcess) -> Iterator[httpx.Client]:
    account = access.create_robot(node, "ci", "writer")
    scopes = "&".join(f"scope=repository:team/app-{number}:pull,push" for number in range(IMAGES + 1))
    with node.client() as client:
        client.headers["authorization"] = f"Bearer {client.get(f'/token?{scopes}', auth=account).json()['token']}"
        yield client


def push(client: httpx.Client, repository: str, *, with_patch: bool) -> None:
    config, *layers = blobs = [os.urandom(size_bytes) for size_bytes in (500, *[200_000] * 5)]
    for blob in blobs:
        location = oci.send(client, oci.start_upload(repository)).headers["location"]
        if with_patch:
            location = oci.send(client, oci.patch_upload(location, blob)).headers["location"]
        finished = oci.send(client, oci.finish_upload(location, digest_of(blob), b"" if with_patch else blob))
        assert finished.status_code == 201

    manifest = build_manifest(descriptor_of(config, CONFIG), [descriptor_of(layer, LAYER) for layer in layers])
    assert oci.send(client, oci.put_manifest(repository, "v1", manifest)).status_code == 201


def count_push(node: NodeProcess, client: httpx.Client, repository: str, *, with_patch: bool) -> tuple[int, ...]:
    with counting(node) as work:
        push(client, repository, with_patch=with_patch)
    python_calls = work.python_calls["gateway"] + work.python_calls["metadata"]
    return python_calls, work.of("gateway", "sql").total(), file_jobs(work), work.entries


def file_jobs(work: Work) -> int:
    """Count the gateway's jobs in threads, except for the audit files, which are written at intervals."""
    return sum(count for pool, count in work.of("gateway", "job").items() if not pool.endswith("audit"))


@pytest.mark.parametrize("with_patch", [False, True], ids=["POST and PUT", "POST, PATCH and PUT"])
def test_push_stays_within_its_budget(node: NodeProcess, client: httpx.Client, with_patch: bool) -> None:
    push(client, "team/app-0", with_patch=with_patch)
    counts = [count_push(node, client, "team/app-0", with_patch=with_patch) for _ in range(IMAGES)]

    # The node's periodic work adds to some of the counts, and to more of them on a busy machine.
    lowest = list(map(min, zip(*counts, strict=True)))
    factor = PATCH_FACTOR if with_patch else 1
    budgets = (MAX_PYTHON_CALLS, MAX_STATEMENTS, MAX_FILE_JOBS, MAX_ENTRIES)
    assert all(0 < count <= factor * budget for count, budget in zip(lowest, budgets, strict=True)), lowest


def test_first_image_of_a_repository_takes_two_entries(node: NodeProcess, client: httpx.Client) -> None:
    counts = [count_push(node, client, f"team/app-{number + 1}", with_patch=False) for number in range(IMAGES)]
    assert min(entries for *_, entries in counts) == MAX_ENTRIES
    eventually(lambda: not list(node.data_dir.glob("intents/*/*")))
