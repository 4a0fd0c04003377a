"""The memory that clients hold, in the node and in the kernel, when they stop reading a blob."""

from __future__ import annotations

import re
import resource
import socket
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from bench.harness import load, servers
from bench.harness.credentials import REPOSITORY
from bench.harness.load import MB, SyntheticBlob
from chaos.harness import procfs
from tests.support.waiting import eventually

READERS = 1000
MAX_BYTES = 300 * MB


def queued_bytes(port: str) -> list[int]:
    """Return the kernel's memory for the data that each of the server's connections has queued."""
    sockets = subprocess.run(["ss", "-tmnH", f"sport = :{port}"], capture_output=True, text=True, check=True).stdout
    return [int(size) for size in re.findall(r"skmem:\(.*?,w(\d+)", sockets)]


@pytest.mark.parametrize(
    ("product", "size_bytes"),
    [
        (servers.MERIDIAN, 20 * MB),
        pytest.param(servers.MERIDIAN, MB, marks=pytest.mark.slow),
        pytest.param(servers.MERIDIAN_TLS, 20 * MB, marks=pytest.mark.slow),
    ],
    ids=["large", "small", "TLS"],
)
def test_stalled_readers_hold_little_memory_and_a_push_succeeds(
    tmp_path: Path, product: servers.ServerSpec, size_bytes: int
) -> None:
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    blob = SyntheticBlob.create("stalled", size_bytes)
    with servers.start(product, tmp_path) as server, ExitStack() as stack:
        with closing(load.connect_to(server)) as connection:
            load.upload(connection, REPOSITORY, blob)
            load.download(connection, REPOSITORY, blob)
        idle_bytes = procfs.memory_bytes(server.pid)

        host, _, port = server.address.partition(":")
        request = f"GET /v2/{REPOSITORY}/blobs/{blob.digest} HTTP/1.1\r\nHost: {host}\r\n"
        request += f"Authorization: Bearer {server.token}\r\n\r\n" if server.token else "\r\n"
        tls = servers.unverified_tls()
        for _ in range(READERS):
            reader = socket.create_connection((host, int(port)))
            stack.enter_context(tls.wrap_socket(reader) if product.has_tls else reader).sendall(request.encode())
        eventually(lambda: sum(size > 0 for size in queued_bytes(port)) >= READERS)

        with closing(load.connect_to(server)) as connection:
            load.upload(connection, REPOSITORY, SyntheticBlob.create("beside them", MB))
        queued = queued_bytes(port)
        assert len(queued) >= READERS
        assert sum(queued) + procfs.memory_bytes(server.pid) - idle_bytes <= MAX_BYTES
