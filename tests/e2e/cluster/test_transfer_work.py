"""The requests with which a member fetches a large blob from a near member, counted in real processes."""

from __future__ import annotations

import math
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.harness.node import NodeProcess
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

SIZE_BYTES = 200_000_000
MAX_REQUESTS_PER_GB = 300
BUSY_LOOP = "import time\nwhile time.process_time() < 60: pass"


@contextmanager
def busy_cores() -> Iterator[None]:
    with ExitStack() as stack:
        for _ in range(2 * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", BUSY_LOOP]))
            stack.callback(process.kill)
        yield


def total(node: NodeProcess, metric: str, **labels: str) -> float:
    families = text_string_to_metric_families(node.admin("/metrics").text)
    samples = [sample for family in families for sample in family.samples if sample.name == metric]
    return math.fsum(sample.value for sample in samples if labels.items() <= sample.labels.items())


@pytest.mark.slow
def test_cold_pull_on_a_busy_machine_takes_few_requests(tmp_path: Path) -> None:
    blob = os.urandom(SIZE_BYTES)
    with running_cluster(tmp_path, "eu", "us", gateways=1, relayed=()) as cluster:
        with cluster["eu"].client() as client:
            assert oci.send(client, oci.post_blob("team/model", blob)).status_code == 201

        with busy_cores(), cluster["us"].client() as client:
            assert oci.send(client, oci.get_blob("team/model", digest_of(blob))).content == blob

        eventually(lambda: total(cluster["eu"], "meridian_http_sent_bytes_total") >= SIZE_BYTES)
        requests = total(cluster["eu"], "meridian_http_requests_total", route="peer_blob")
    assert 0 < requests <= MAX_REQUESTS_PER_GB * SIZE_BYTES / 1e9
