"""The denial-of-service attacks.

An attack function returns once the attack is set up. It returns a callback that the runner calls every second to
sustain the attack. Closing the `ExitStack` ends the attack.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection
from itertools import repeat
from time import sleep

from chaos.dos import manifests
from chaos.dos.attackers import (
    BLOCK_BYTES,
    CONNECTIONS_PER_ADDRESS,
    REPOSITORY,
    Attackers,
)
from chaos.harness import oci
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, digest_of
from node.api.oci.ranges import MAX_RANGES

SustainAttack = Callable[[], None]

_LARGE_BYTES = 64 * BLOCK_BYTES
_ALMOST_FULL_BUFFER = bytes(BLOCK_BYTES - 50_000)  # The node buffers 1 MiB before it writes to disk.
_KEEPALIVE_BYTES = bytes(600)  # Sent every second. The node disconnects clients that send less.
_MANY_RANGES = "bytes=" + ",".join(f"{first}-{first}" for first in range(1000, 6000, 2))
_CONCURRENCY = 16
_TAGS_PER_PUSH = 50
_REFERRERS = f"/v2/{REPOSITORY}/referrers/{manifests.SUBJECT}"


@dataclass(frozen=True, slots=True)
class Attack:
    """A named attack and its size.

    `count` is the number of connections, uploads or requests, as given by `name`. `start` takes the attackers, `count`,
    and an `ExitStack` that ends the attack when it is closed. `prepare` stores content before the node's idle
    memory is measured. The node must then use less than `max_megabytes` of additional memory.
    """

    name: str
    count: int
    start: Callable[[Attackers, int, ExitStack], SustainAttack]
    prepare: Callable[[Attackers], None] | None = None
    max_megabytes: int = 100


def idle_connections(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Open connections that each make one request and then stay idle."""
    connections = _open(attackers, stack, repeat(_request_head("GET", "/v2/"), count))
    for connection in connections:
        if not connection.recv(4096).startswith(b"HTTP/1.1 200 "):
            raise oci.UnexpectedStatus("a new connection did not get a 200 response to GET /v2/")
    return _noop


def open_uploads(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Start uploads from several addresses and abandon them."""
    _flood(attackers, count, lambda client, _: attackers.start_upload(client))
    return _noop


def slow_headers(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Send request headers that are close to the count and size limits, then one more byte every second."""
    headers = {f"X-{number}": "x" * 300 for number in range(90)}
    head = _request_head("GET", "/v2/", headers).removesuffix(b"\r\n")
    return partial(_trickle, _open(attackers, stack, repeat(head + b"Y: ", count)), b"y")


def slow_bodies(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Fill each upload's write buffer almost completely, then send just enough to keep the connection open."""
    with closing(attackers.client(0)) as client:
        locations = [attackers.start_upload(client) for _ in range(count)]
    heads = (_request_head("PATCH", location, {"Content-Length": _LARGE_BYTES}) for location in locations)
    return partial(_trickle, _open(attackers, stack, (head + _ALMOST_FULL_BUFFER for head in heads)), _KEEPALIVE_BYTES)


def stalled_readers(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Request a large blob and never read the response, and pipeline another request with a body behind it."""
    blob = f"/v2/{REPOSITORY}/blobs/{attackers.push(0, _LARGE_BYTES)}"
    body = bytes(200_000)
    request = (
        _request_head("GET", blob)
        + _request_head("PUT", f"/v2/{REPOSITORY}/manifests/v1", {"Content-Length": len(body)})
        + body
    )
    _open(attackers, stack, repeat(request, count))
    return _noop


def range_requests(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Send requests that each have thousands of ranges, for a blob that is small enough to be sent whole."""
    size_bytes = 8192
    blob = f"/v2/{REPOSITORY}/blobs/{attackers.push(0, size_bytes)}"

    def send_request(client: HTTPConnection, _: int) -> None:
        client.request("GET", blob, headers={"Range": _MANY_RANGES})
        response = client.getresponse()
        if (response.status, len(response.read())) != (200, size_bytes):
            raise oci.UnexpectedStatus(
                f"a request with many ranges did not return the whole blob: status {response.status}"
            )

    _flood(attackers, count, send_request)
    return _noop


def accepted_ranges(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Send requests that each have as many one-byte ranges as the node accepts."""
    blob = f"/v2/{REPOSITORY}/blobs/{attackers.push(0, _LARGE_BYTES)}"
    _flood(attackers, count, lambda client, _: _get(client, blob, 206, _most_ranges(1)))
    return _noop


def stalled_range_readers(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Request as many large ranges as the node accepts, and never read the response."""
    blob = f"/v2/{REPOSITORY}/blobs/{attackers.push(0, _LARGE_BYTES)}"
    return _stall(attackers, stack, _request_head("GET", blob, _most_ranges(60_000)), count, 206)


def stalled_list_readers(target: str, attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
    """Request a long list and never read the response."""
    return _stall(attackers, stack, _request_head("GET", target), count, 200)


def push_long_tags(count: int, attackers: Attackers) -> None:
    """Create tags of the maximum length. About 30,000 of them fill a socket's buffers."""
    content = build_index([])

    def push(client: HTTPConnection, number: int) -> None:
        tags = [f"{number:064}{tag:064}" for tag in range(_TAGS_PER_PUSH)]
        oci.call(client, oci.put_manifest(REPOSITORY, digest_of(content), content, IMAGE_INDEX, tags=tags))

    _flood(attackers, count // _TAGS_PER_PUSH, push)


def push_long_referrer(attackers: Attackers) -> None:
    """Push a manifest that fills a whole page of referrers."""
    with closing(attackers.client(0)) as client:
        oci.call(client, oci.put_manifest(REPOSITORY, "v1", manifests.long_annotation(), IMAGE_INDEX))


def manifest_flood(
    build: Callable[[int], bytes], media_type: str, status: int
) -> Callable[[Attackers, int, ExitStack], SustainAttack]:
    """Return an attack in which one address pushes the manifests from `build`, and lists referrers after each push.

    A push is repeated for as long as it gets 429. It must then get `status`.
    """

    def start(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
        def push(client: HTTPConnection, number: int) -> None:
            request = oci.put_manifest(REPOSITORY, "v1", build(number), media_type)
            while (response := oci.open_response(client, request)).status == 429:
                client.close()
                sleep(1.0)
            oci.read_body(response, status)
            _get(client, _REFERRERS, 200, {})

        _flood(attackers, count, push, addresses=1)
        return _noop

    return start


def pulls_and_pushes(size_bytes: int) -> Callable[[Attackers, int, ExitStack], SustainAttack]:
    """Return an attack that pulls one blob of this size `count` times while it pushes `count` other blobs."""

    def start(attackers: Attackers, count: int, stack: ExitStack) -> SustainAttack:
        digest = attackers.push(0, size_bytes)

        def task(number: int) -> None:
            if number % 2:
                attackers.push(number, size_bytes)
            else:
                attackers.pull(number, digest, size_bytes)

        _run_in_threads(task, 2 * count)
        return _noop

    return start


def all_attacks(scale: float, large_bytes: int) -> tuple[Attack, ...]:
    """Return all attacks, with their counts multiplied by `scale` and large blobs of `large_bytes`."""

    def scaled(count: int) -> int:
        return max(1, round(count * scale))

    tag_readers = partial(stalled_list_readers, f"/v2/{REPOSITORY}/tags/list")
    referrer_readers = partial(stalled_list_readers, _REFERRERS)
    missing_layers = manifest_flood(manifests.many_layers, IMAGE_MANIFEST, 400)
    deep_nesting = manifest_flood(manifests.deep_nesting, IMAGE_INDEX, 201)
    annotations = manifest_flood(manifests.many_annotations, IMAGE_INDEX, 201)
    return (
        Attack("idle connections", scaled(10_000), idle_connections),
        Attack("open uploads", scaled(10_000), open_uploads),
        Attack("slow headers", scaled(3000), slow_headers),
        Attack("slow bodies", scaled(1000), slow_bodies),
        Attack("stalled readers", scaled(1000), stalled_readers),
        Attack("requests with many ranges", scaled(10_000), range_requests),
        Attack("requests with the most accepted ranges", scaled(1000), accepted_ranges),
        Attack("stalled readers of ranges", scaled(1000), stalled_range_readers),
        Attack("stalled readers of tags", scaled(1000), tag_readers, partial(push_long_tags, 2000 + scaled(38_000))),
        Attack("stalled readers of referrers", scaled(1000), referrer_readers, push_long_referrer),
        # Each gateway buffers 32 MiB of one client's manifests. Storing them also fills 80 MiB of caches in the
        # metadata server. Decoded annotations take another 70 MB in each of these processes.
        Attack("manifests with missing layers", scaled(32), missing_layers, max_megabytes=200),
        Attack("manifests with deep nesting", scaled(32), deep_nesting, max_megabytes=400),
        Attack("manifests with annotations", scaled(32), annotations, max_megabytes=600),
        Attack(f"pulls and pushes of {large_bytes // 10**6} MB", scaled(16), pulls_and_pushes(large_bytes)),
    )


def _request_head(method: str, target: str, headers: dict[str, str] | dict[str, int] | None = None) -> bytes:
    lines = [
        f"{method} {target} HTTP/1.1",
        "Host: here",
        *(f"{name}: {text}" for name, text in (headers or {}).items()),
    ]
    return "\r\n".join([*lines, "", ""]).encode()


def _open(attackers: Attackers, stack: ExitStack, requests: Iterable[bytes]) -> list[socket.socket]:
    connections = []
    for number, request in enumerate(requests):
        connections.append(stack.enter_context(attackers.connect(number)))
        with suppress(OSError):  # The node may already have closed the connection.
            connections[-1].sendall(request)
    return connections


def _stall(attackers: Attackers, stack: ExitStack, request: bytes, count: int, status: int) -> SustainAttack:
    """Send the request on many connections, and read only the status. The node may reject some of them with 429."""
    connections = _open(attackers, stack, repeat(request, count))
    statuses = {_read_status(connection) for connection in connections}
    if statuses - {429} != {status}:
        raise oci.UnexpectedStatus(f"expected status {status}, got {sorted(statuses)}")
    return _noop


def _read_status(connection: socket.socket) -> int:
    """Read a response only up to its status. Return 0 if the connection is closed."""
    start = connection.recv(len("HTTP/1.1 200"))
    return int(start[len("HTTP/1.1 ") :] or 0)


def _most_ranges(length: int) -> dict[str, str]:
    starts = range(0, _LARGE_BYTES, _LARGE_BYTES // MAX_RANGES)
    return {"Range": "bytes=" + ",".join(f"{start}-{start + length - 1}" for start in starts)}


def _get(client: HTTPConnection, target: str, status: int, headers: dict[str, str]) -> None:
    client.request("GET", target, headers=headers)
    oci.read_body(client.getresponse(), status)


def _flood(
    attackers: Attackers, count: int, send: Callable[[HTTPConnection, int], object], addresses: int = _CONCURRENCY
) -> None:
    """Call `send` with each number below `count`, on several connections at once."""

    def send_share(first: int) -> None:
        with closing(attackers.client(first % addresses * CONNECTIONS_PER_ADDRESS)) as client:
            for number in range(first, count, _CONCURRENCY):
                send(client, number)

    _run_in_threads(send_share, _CONCURRENCY)


def _run_in_threads(task: Callable[[int], None], clients: int) -> None:
    pool = ThreadPoolExecutor(clients)
    try:
        list(pool.map(task, range(clients)))
    finally:  # After a failure or an interrupt, do not wait. The other clients end when the node is killed.
        pool.shutdown(wait=False, cancel_futures=True)


def _trickle(connections: list[socket.socket], data: bytes) -> None:
    for connection in connections:
        with suppress(OSError):
            connection.sendall(data)


def _noop() -> None:
    pass
