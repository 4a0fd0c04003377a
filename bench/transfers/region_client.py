"""A client process that runs inside one region of the lab.

It reads commands from stdin and writes results to stdout, one JSON value per line. Timestamps come from
CLOCK_MONOTONIC, which all regions on one machine share. `bench.transfers.lab` starts this process.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from itertools import pairwise
from typing import Any

from bench.harness import load
from bench.harness.load import SyntheticBlob
from chaos.harness import oci
from chaos.harness.images import CONFIG, PLAIN_LAYER, build_manifest, descriptor
from consensus.system import clock

REPOSITORY = "bench/far"
BLOCK_BYTES = 1 << 20
HEAD_BYTES = 4096

JsonObject = dict[str, Any]


def push_layers(seed: str, size_bytes: int, layers: int) -> JsonObject:
    """Push an image under the tag `seed` whose `size_bytes` are divided equally among several layers."""
    _push_image(seed, [SyntheticBlob.create(f"{seed} {number}", size_bytes // layers) for number in range(layers)])
    return {}


def push(seed: str, size_bytes: int) -> JsonObject:
    """Push a single-layer image under the tag `seed`, and return the time at which it was acknowledged."""
    _push_image(seed, [SyntheticBlob.create(seed, size_bytes)])
    return {"acknowledged": clock.monotonic()}


def _push_image(tag: str, layers: list[SyntheticBlob]) -> None:
    config = SyntheticBlob.create(f"config {tag}", 300)
    descriptors = [descriptor(layer.digest, layer.size_bytes, PLAIN_LAYER) for layer in layers]
    manifest = build_manifest(descriptor(config.digest, config.size_bytes, CONFIG), descriptors)
    with contextlib.closing(_connect()) as connection:
        for blob in (*layers, config):
            load.upload(connection, REPOSITORY, blob)
        oci.call(connection, oci.put_manifest(REPOSITORY, tag, manifest))


def pull(seed: str) -> JsonObject:
    """Pull and verify the image with the tag `seed`. Return the duration and the time of completion."""
    started = clock.monotonic()
    with contextlib.closing(_connect()) as connection:
        response = oci.open_response(connection, oci.get_manifest(REPOSITORY, seed))
        manifest = json.loads(oci.read_body(response, 200))
        for blob in (manifest["config"], *manifest["layers"]):
            read_blob(connection, blob["digest"])
    finished = clock.monotonic()
    return {"seconds": finished - started, "ended": finished}


def pull_with_crane(seed: str, crane: str) -> JsonObject:
    """Pull the image with the tag `seed` with the program `crane`, and return the lifetime of that process."""
    with tempfile.TemporaryDirectory() as directory:
        reference = f"{os.environ['REGISTRY']}/{REPOSITORY}:{seed}"
        started = clock.monotonic()
        subprocess.run([crane, "pull", "--insecure", reference, f"{directory}/image.tar"], check=True)
        return {"seconds": clock.monotonic() - started}


def pull_concurrently(seed: str, size_bytes: int, clients: int) -> JsonObject:
    """Pull one layer with many clients at once.

    Return three values for each client, in seconds: the time to the first byte, the time to the last byte, and the
    longest pause in between.
    """
    layer = SyntheticBlob.create(seed, size_bytes)
    barrier = threading.Barrier(clients)

    def client() -> tuple[float, float, float]:
        with contextlib.closing(_connect()) as connection:
            barrier.wait()
            started = clock.monotonic()
            times = _read_known_blob(connection.sock, layer)
            return times[0] - started, times[-1] - started, max(after - before for before, after in pairwise(times))

    with ThreadPoolExecutor(clients) as pool:
        timings = [future.result() for future in [pool.submit(client) for _ in range(clients)]]
    first_byte, last_byte, longest_pause = zip(*timings, strict=True)
    return {"first_byte": first_byte, "last_byte": last_byte, "longest_pause": longest_pause}


def _connect() -> HTTPConnection:
    return load.connect(os.environ["REGISTRY"])


def read_blob(connection: HTTPConnection, digest: str) -> None:
    """Download and verify a blob.

    Raises:
        LoadFailed: the status is not 200, or the content does not match the digest.
    """
    response = oci.open_response(connection, oci.get_blob(REPOSITORY, digest))
    if response.status != 200:
        raise load.LoadFailed(f"GET of blob {digest} failed with status {response.status}: {response.read()[:500]!r}")
    hasher = hashlib.sha256()
    while block := response.read1(BLOCK_BYTES):
        hasher.update(block)
    response.read()  # Without this, http.client does not mark the response as finished.
    if f"sha256:{hasher.hexdigest()}" != digest:
        raise load.LoadFailed(f"the content of blob {digest} does not match its digest")


def _read_known_blob(connection: socket.socket, content: SyntheticBlob) -> list[float]:
    """Download a known blob, and return the arrival times of its first byte and of each block.

    Unlike `read_blob`, this compares the bytes with the expected content instead of hashing them. On a CPU without SHA
    instructions, hashing for many clients would take longer than the transfer.
    """
    # With a timeout, the socket is non-blocking and MSG_WAITALL does not wait for whole blocks.
    connection.settimeout(None)
    connection.sendall(f"{oci.get_blob(REPOSITORY, content.digest)} HTTP/1.1\r\nHost: registry\r\n\r\n".encode())
    head = _read_head(connection)
    if not head.startswith(b"HTTP/1.1 200 "):
        raise load.LoadFailed(f"unexpected response for blob {content.digest}: {head!r}")

    connection.recv(1, socket.MSG_PEEK)
    times = [clock.monotonic()]
    buffer = bytearray(BLOCK_BYTES)
    for block in content.blocks():
        count = connection.recv_into(buffer, len(block), socket.MSG_WAITALL)
        if count != len(block) or not buffer.startswith(block):
            raise load.LoadFailed(f"the content of blob {content.digest} is wrong or incomplete")
        times.append(clock.monotonic())
    return times


def _read_head(connection: socket.socket) -> bytes:
    """Read the status line and headers of a response with one call.

    Reading byte by byte would make the many client threads wait for each other after every byte.
    """
    while peeked := connection.recv(HEAD_BYTES, socket.MSG_PEEK):
        end = peeked.find(b"\r\n\r\n")
        if end >= 0:
            return connection.recv(end + 4)
        time.sleep(0.001)
    raise load.LoadFailed("the connection closed without a response")


COMMANDS: dict[str, Callable[..., JsonObject]] = {
    command.__name__: command for command in (push, push_layers, pull, pull_with_crane, pull_concurrently)
}


def main() -> None:
    """Run commands from stdin until it is closed."""
    for line in sys.stdin:
        name, arguments = json.loads(line)
        try:
            result = COMMANDS[name](**arguments)
        except Exception as error:  # noqa: BLE001  # The parent process reports the error.
            result = {"error": repr(error)}
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
