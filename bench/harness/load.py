"""Load generators: `wrk` for keep-alive reads, and threads with blocking sockets for everything else."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

from bench.harness.servers import RunningServer, program, unverified_tls
from consensus.system import clock

KB = 1000
MB = 1_000_000
BLOCK_BYTES = 1 << 20
RANDOM_BLOCK = hashlib.shake_256(b"bench").digest(BLOCK_BYTES)
# An OpenSSL configuration that makes wrk offer the cipher that clients written in Go choose, so that every server uses
# the same one.
WRK_TLS_CONFIG = """
openssl_conf = init
[init]
ssl_conf = ssl
[ssl]
system_default = defaults
[defaults]
MinProtocol = TLSv1.3
Ciphersuites = TLS_AES_128_GCM_SHA256
"""
SUMMARY_SCRIPT = """
done = function(summary, latency, requests)
  local e = summary.errors
  io.write(string.format("\\n@{\\"requests\\":%d,\\"bytes\\":%d,\\"micros\\":%d,\\"p50\\":%d,\\"p99\\":%d,\\"errors\\":%d,"
    .. "\\"own\\":%d}\\n",
    summary.requests, summary.bytes, summary.duration, latency:percentile(50), latency:percentile(99),
    e.connect + e.read + e.write + e.status + e.timeout, own_p99 and own_p99(summary, latency) or 0))
end
"""
# wrk corrects for coordinated omission (see its stats_correct). For a response that took n, it adds samples of n -
# step, n - 2 * step and so on down to step, where step is the mean time between two requests on a connection. Each
# request that took longer than x therefore has exactly one sample in (x, x + step]. This script uses that fact to
# recover the uncorrected p99.
UNCORRECTED_P99_SCRIPT = """
local function least(low, high, holds)
  for _ = 1, 18 do
    local middle = (low + high) / 2
    if holds(middle) then high = middle else low = middle end
  end
  return high
end
own_p99 = function(summary, latency)
  local step = math.floor(summary.duration / math.max(1, math.floor(summary.requests / %d)))
  local function upto(x)
    return least(0, 100, function(p) local found = latency:percentile(p) return found == 0 or found > x end)
  end
  local few = upto(2 * step) / 100
  return least(step, latency.max, function(x) return upto(x + step) - upto(x) <= few end)
end
"""
RANGES_SCRIPT = """
local size, length = %d, %d
request = function()
  local first = math.random(0, size - length)
  wrk.headers["Range"] = string.format("bytes=%%d-%%d", first, first + length - 1)
  return wrk.format("GET")
end
"""
ROUND_ROBIN_SCRIPT = """
local paths, last = {%s}, 0
init = function()
  for number, path in ipairs(paths) do paths[number] = wrk.format("GET", path) end
end
request = function()
  last = last %% #paths + 1
  return paths[last]
end
"""


class LoadFailed(Exception):
    """The server returned an error, or the load generator could not run."""


@dataclass(frozen=True)
class LoadResult:
    """The result of applying a load.

    Latencies cover complete requests, and are 0 if they were not measured. wrk corrects its latencies for coordinated
    omission: they include the requests that a connection could not send while it was waiting. `uncorrected_p99_ms`
    counts only the requests that were really sent.
    """

    requests: int
    bytes: int
    seconds: float
    p50_ms: float = 0.0
    p99_ms: float = 0.0
    uncorrected_p99_ms: float = 0.0


def random_ranges(size_bytes: int, length_bytes: int) -> str:
    """Return a wrk script for `get` that requests ranges of this length at random offsets in a file."""
    return RANGES_SCRIPT % (size_bytes, length_bytes)


def round_robin(paths: Sequence[str]) -> str:
    """Return a wrk script for `get` that cycles through the paths."""
    return ROUND_ROBIN_SCRIPT % ", ".join(map(json.dumps, paths))


def with_uncorrected_p99(connections: int) -> str:
    """Return a wrk script that computes `uncorrected_p99_ms`, to append to another script for `get`.

    The computation takes a while if the responses were slow.
    """
    return UNCORRECTED_P99_SCRIPT % connections


def get(
    url: str, *, connections: int, seconds: float, headers: Sequence[str] = (), extra_script: str = "", threads: int = 1
) -> LoadResult:
    """Run wrk on keep-alive connections, repeating one GET or the requests that `extra_script` generates.

    The byte count includes responses that were still incomplete when the run ended.

    Raises:
        LoadFailed: wrk could not run, or a response was broken or had a status of 400 or above.
    """
    with tempfile.TemporaryDirectory() as directory:
        script = Path(directory, "script.lua")
        tls_config = Path(directory, "openssl.cnf")
        script.write_text(SUMMARY_SCRIPT + extra_script)
        tls_config.write_text(WRK_TLS_CONFIG)
        options = [f"-t{min(threads, connections)}", f"-c{connections}", f"-d{max(1, round(seconds))}s"]
        options += ["--timeout=30s", "-s", str(script)]
        options += [part for header in headers for part in ("-H", header)]
        command = [program("wrk"), *options, url]
        environment = {**os.environ, "OPENSSL_CONF": str(tls_config)}
        process = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=seconds + 90, check=False
        )
    line = next((line for line in process.stdout.splitlines() if line.startswith("@")), None)
    if line is None:
        raise LoadFailed(f"wrk printed no summary for {url}: {process.stdout}{process.stderr}")
    summary = json.loads(line[1:])
    if summary["errors"] or not summary["bytes"]:
        raise LoadFailed(f"wrk reported errors or received no data for {url}: {summary}")
    latencies_ms = (summary[key] / 1e3 for key in ("p50", "p99", "own"))
    return LoadResult(summary["requests"], summary["bytes"], summary["micros"] / 1e6, *latencies_ms)


@dataclass(frozen=True)
class SyntheticBlob:
    """A synthetic blob that is cheap to generate and different for each seed.

    Each block starts with a hash of the seed and the block's offset. The rest of the block is fixed random data.
    """

    seed: str
    size_bytes: int
    digest: str

    @classmethod
    def create(cls, seed: str, size_bytes: int) -> SyntheticBlob:
        """Create a blob and compute its digest in advance, so that uploads do not spend time hashing."""
        return cls(seed, size_bytes, _digest(seed, size_bytes))

    def blocks(self) -> Iterator[memoryview]:
        """Yield the content in blocks of at most 1 MiB."""
        return blocks(self.seed, self.size_bytes)

    def to_bytes(self) -> bytes:
        """Return the complete content."""
        return b"".join(map(bytes, self.blocks()))


@functools.cache
def _digest(seed: str, size_bytes: int) -> str:
    hasher = hashlib.sha256()
    for block in blocks(seed, size_bytes):
        hasher.update(block)
    return f"sha256:{hasher.hexdigest()}"


def blocks(seed: str, size_bytes: int) -> Iterator[memoryview]:
    """Yield the blocks of a synthetic blob. Each block is valid only until the next one is yielded."""
    buffer = bytearray(memoryview(RANDOM_BLOCK)[: max(size_bytes, 32)])
    view = memoryview(buffer)
    for position in range(0, size_bytes, BLOCK_BYTES):
        head = hashlib.sha256(f"{seed}/{position}".encode()).digest()
        buffer[: len(head)] = head
        yield view[: min(BLOCK_BYTES, size_bytes - position)]


def connect(address: str) -> HTTPConnection:
    """Open a keep-alive HTTP connection to `host:port`."""
    host, _, port = address.partition(":")
    connection = HTTPConnection(host, int(port), timeout=300)
    connection.connect()
    connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


class _TlsConnection(HTTPSConnection):
    """A connection that sends `token`, if it is set, with every request."""

    token = ""

    def putrequest(self, method: str, url: str, skip_host: bool = False, skip_accept_encoding: bool = False) -> None:
        super().putrequest(method, url, skip_host, skip_accept_encoding)
        if self.token:
            self.putheader("Authorization", f"Bearer {self.token}")


def connect_to(server: RunningServer) -> HTTPConnection:
    """Return a keep-alive connection to the server, with TLS and its token if it requires them."""
    if not server.product.has_tls:
        return connect(server.address)
    connection = _TlsConnection(server.address, timeout=300, context=unverified_tls())
    connection.token = server.token
    return connection


def expect(response: HTTPResponse, status: int) -> HTTPResponse:
    """Read the response's body and return the response.

    Raises:
        LoadFailed: the response has a different status.
    """
    body = response.read()
    if response.status != status:
        raise LoadFailed(f"expected status {status}, got {response.status}: {body[:500]!r}")
    return response


def has_blob(connection: HTTPConnection, repository: str, content: SyntheticBlob) -> bool:
    """Return whether the repository contains the blob."""
    connection.request("HEAD", f"/v2/{repository}/blobs/{content.digest}")
    response = connection.getresponse()
    response.read()
    return response.status == 200


def upload(connection: HTTPConnection, repository: str, content: SyntheticBlob, *, streamed: bool = True) -> None:
    """Push one blob.

    After the initial POST, a streamed upload sends the content in one PATCH followed by an empty PUT, as docker does.
    Otherwise, the content is sent in the PUT.
    """
    connection.request("POST", f"/v2/{repository}/blobs/uploads/", headers={"Content-Length": "0"})
    location = expect(connection.getresponse(), 202).headers["Location"]
    if streamed:
        location = send(connection, "PATCH", location, content, 202).headers["Location"]
    target = f"{location}{'&' if urlsplit(location).query else '?'}digest={content.digest}"
    if streamed:
        connection.request("PUT", request_target(target), headers={"Content-Length": "0"})
        expect(connection.getresponse(), 201)
    else:
        send(connection, "PUT", target, content, 201)


def send(connection: HTTPConnection, method: str, location: str, content: SyntheticBlob, status: int) -> HTTPResponse:
    """Send one request with the blob as its body, and check the status of the response."""
    connection.putrequest(method, request_target(location))
    connection.putheader("Content-Type", "application/octet-stream")
    connection.putheader("Content-Length", str(content.size_bytes))
    connection.endheaders()
    for block in content.blocks():
        connection.send(block)
    return expect(connection.getresponse(), status)


def request_target(location: str) -> str:
    """Return the path and query of a Location header, which may be relative or absolute."""
    parts = urlsplit(location)
    return f"{parts.path}?{parts.query}" if parts.query else parts.path


def put_manifest(connection: HTTPConnection, repository: str, tag: str, manifest: bytes, media_type: str) -> None:
    """Push one manifest under a tag."""
    connection.request("PUT", f"/v2/{repository}/manifests/{tag}", body=manifest, headers={"Content-Type": media_type})
    expect(connection.getresponse(), 201)


def list_tag_pages(connection: HTTPConnection, path: str) -> tuple[list[str], int]:
    """Follow a paginated tag list, and return the path of each page and the total number of tags."""
    paths = [path]
    tags = 0
    while True:
        connection.request("GET", paths[-1])
        response = connection.getresponse()
        body = response.read()
        if response.status != 200:
            raise LoadFailed(f"listing tags failed with status {response.status}: {body[:500]!r}")
        tags += len(json.loads(body)["tags"])
        link = response.headers["Link"]
        if not link:
            return paths, tags
        paths.append(request_target(link[1 : link.index(">")]))


def download(connection: HTTPConnection, repository: str, content: SyntheticBlob) -> None:
    """Pull one blob and discard its content.

    Raises:
        LoadFailed: the status is not 200, or the response has the wrong length.
    """
    connection.request("GET", f"/v2/{repository}/blobs/{content.digest}")
    response = connection.getresponse()
    buffer = bytearray(min(BLOCK_BYTES, content.size_bytes + 1))
    received = 0
    while count := response.readinto(buffer):
        received += count
    if response.status != 200 or received != content.size_bytes:
        raise LoadFailed(
            f"blob download failed: status {response.status}, received {received} of {content.size_bytes} bytes"
        )


def run_concurrently(
    address: str,
    contents: Sequence[SyntheticBlob],
    action: Callable[[HTTPConnection, SyntheticBlob], None],
    *,
    clients: int,
) -> LoadResult:
    """Call `action` once for each blob, spread over `clients` threads with one connection each."""

    def client(batch: Sequence[SyntheticBlob]) -> list[float]:
        durations = []
        with closing(connect(address)) as connection:
            for content in batch:
                started = clock.monotonic()
                action(connection, content)
                durations.append(clock.monotonic() - started)
        return durations

    started = clock.monotonic()
    with ThreadPoolExecutor(clients) as pool:
        durations = sorted(
            item for batch in pool.map(client, [contents[n::clients] for n in range(clients)]) for item in batch
        )
    seconds = clock.monotonic() - started
    p99 = durations[min(len(durations) - 1, int(len(durations) * 0.99))]
    return LoadResult(
        len(contents),
        sum(item.size_bytes for item in contents),
        seconds,
        p50_ms=durations[len(durations) // 2] * 1e3,
        p99_ms=p99 * 1e3,
    )
