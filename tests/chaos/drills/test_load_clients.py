"""Tests of the simulated clients' retries and patience."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Iterable
from contextlib import closing, suppress

import pytest

from chaos.drills.load_clients import Containerd, Docker, LoadClient, TransferFailed
from chaos.drills.load_images import cheap_layer, new_image
from chaos.drills.load_transport import HttpTransport, NoResponse, Request, Response
from chaos.harness.images import digest_of
from consensus.system import clock
from tests.support.virtual_time import on_virtual_time

NO_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)


class RefusingRegistry:
    """Accepts a push, except that one of its steps first gets the given statuses. `times` has that step's attempts."""

    def __init__(self, step: str, statuses: Iterable[int]) -> None:
        self.times: list[float] = []
        self._step = step
        self._statuses = iter(statuses)
        self._started = clock.monotonic()
        self._has_blob = False

    async def send(self, request: Request) -> Response:
        step = f"{request.method} {request.subject}"
        if step == self._step:
            self.times.append(clock.monotonic() - self._started)
            if status := next(self._statuses, 0):
                return Response(status, {"retry-after": "7"})

        status = {"GET": 200, "HEAD": 200 if self._has_blob else 404, "PUT": 201}.get(request.method, 202)
        self._has_blob |= step == "PUT upload"  # From then on, it also has the other blob.
        return Response(status, {"location": "/upload"})


@pytest.mark.parametrize(
    ("client", "step", "statuses", "times", "succeeds"),
    [
        (Containerd, "POST upload", [429] * 4, [0] * 5, True),
        (Containerd, "POST upload", [429] * 5, [0] * 5, False),
        (Containerd, "POST upload", [503], [0, 0], True),
        (Containerd, "POST upload", [503, 503], [0, 0], False),
        (Containerd, "PUT manifest", [429], [0, 0], True),
        (Containerd, "PUT manifest", [403], [0], False),
        (Docker, "POST upload", [429], [0], False),
        (Docker, "POST upload", [503] * 4, [0, 5, 15, 30, 50], True),
        (Docker, "POST upload", [503] * 5, [0, 5, 15, 30, 50], False),
        (Docker, "PUT manifest", [503], [0], False),
    ],
)
@on_virtual_time
async def test_client_repeats_what_the_real_one_repeats(
    client: type[LoadClient], step: str, statuses: list[int], times: list[float], succeeds: bool
) -> None:
    registry = RefusingRegistry(step, statuses)
    layers = [cheap_layer(100)] if client is Docker else []  # Either way, one blob is uploaded.
    pusher = client(registry, new_image("team/app", layers))
    has_succeeded = False
    with suppress(TransferFailed):
        await pusher.push()
        has_succeeded = True

    assert (registry.times, has_succeeded) == (times, succeeds)
    assert [(bad.status, bad.has_retry_after) for bad in pusher.bad_responses] == [(one, True) for one in statuses]


def test_cheap_layers_differ_and_have_the_digest_of_their_content() -> None:
    first, second = cheap_layer(1000), cheap_layer(1000)
    assert first.digest != second.digest
    for piece_bytes in (100, 984, 5000):
        content = b"".join(first.pieces(piece_bytes))
        assert (len(content), digest_of(content)) == (1000, first.digest)


async def test_transport_ends_a_head_at_its_headers_and_gives_up_on_silence() -> None:
    writers = []

    async def answer_only_head(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                if (await reader.readuntil(b"\r\n\r\n")).startswith(b"HEAD"):
                    writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n")

    async with await asyncio.start_server(answer_only_head, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with closing(HttpTransport(url, NO_TLS)) as transport:
            for _ in range(3):
                assert (await transport.send(Request("blob", "HEAD", "/blob"))).status == 200
            assert len(writers) == 1
            with pytest.raises(NoResponse, match="no headers"):
                await transport.send(Request("blob", "GET", "/blob", header_seconds=0.01))
