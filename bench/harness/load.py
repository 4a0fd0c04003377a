"""Load generators: `wrk` for keep-alive reads, and threads with blocking sockets for everything else."""

from __future__ import annotations

import functools
import hashlib
import json
import os
import socket
import statistics
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from itertools import chain
from pathlib import Path

from bench.harness.servers import RunningServer, program, unverified_tls
from chaos.harness import oci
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


def has_blob(connection: HTTPConnection, repository: str, content: SyntheticBlob) -> bool:
    """Return whether the repository contains the blob."""
    response = oci.open_response(connection, oci.get_blob(repository, content.digest).as_head())
    response.read()
    return response.status == 200


def upload(connection: HTTPConnection, repository: str, content: SyntheticBlob, *, streamed: bool = True) -> None:
    """Push a synthetic blob with `oci.upload_blob`."""
    oci.upload_blob(connection, repository, content.digest, content.blocks(), content.size_bytes, streamed=streamed)


def list_tag_pages(connection: HTTPConnection, path: str) -> tuple[list[str], int]:
    """Follow a paginated tag list, and return the path of each page and the total number of tags."""
    paths = [path]
    tags = 0
    while True:
        response = oci.open_response(connection, oci.next_page(paths[-1]))
        body = oci.read_body(response, 200)
        tags += len(json.loads(body)["tags"])
        link = response.headers["Link"]
        if not link:
            return paths, tags
        paths.append(oci.target_of(link[1 : link.index(">")]))


def download(connection: HTTPConnection, repository: str, content: SyntheticBlob) -> None:
    """Pull a synthetic blob with `oci.download_blob`."""
    oci.download_blob(connection, repository, content.digest, content.size_bytes)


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
        batches = [contents[first::clients] for first in range(clients)]
        durations = list(chain.from_iterable(pool.map(client, batches)))

    seconds = clock.monotonic() - started
    return LoadResult(
        len(contents),
        sum(content.size_bytes for content in contents),
        seconds,
        p50_ms=percentile(durations, 0.5) * 1e3,
        p99_ms=percentile(durations, 0.99) * 1e3,
    )


def get_during(
    work: Callable[[threading.Event], None], url: str, *, seconds: float, headers: Sequence[str] = ()
) -> LoadResult:
    """Repeat a GET on eight connections while `work` runs in a thread. It must return once its event is set."""
    done = threading.Event()
    with ThreadPoolExecutor() as pool:
        working = pool.submit(work, done)
        try:
            result = get(url, connections=8, seconds=seconds, headers=headers, extra_script=with_uncorrected_p99(8))
        finally:
            done.set()
    working.result()
    return result


def median_rate(results: Iterable[LoadResult]) -> float:
    """Return the median number of requests per second."""
    return statistics.median(result.requests / result.seconds for result in results)


def format_rate_and_p99(results: Sequence[LoadResult]) -> list[str]:
    """Return two table cells: the medians of the requests per second, and of the uncorrected p99 in milliseconds."""
    p99_ms = statistics.median(result.uncorrected_p99_ms for result in results)
    return [f"{median_rate(results):,.0f}", f"{p99_ms:.1f}"]


def percentile(values: Iterable[float], fraction: float) -> float:
    """Return the value that `fraction` of the values do not exceed, or 0 if there are no values."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * fraction))] if ordered else 0.0
