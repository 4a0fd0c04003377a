"""The load of small images, which small_pushes.go generates. Each has five new layers and a new config."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from bench.comparison import go_loads
from bench.harness.load import KB, LoadResult
from bench.harness.servers import RunningServer

SOURCE = Path(__file__).with_suffix(".go")
LAYERS = 5
LAYER_BYTES = 200 * KB


def prepare(server: RunningServer) -> None:
    """Build the load generator, with the errors of `go_loads.build`."""
    go_loads.build(SOURCE, server)


def push_repeatedly(
    server: RunningServer,
    repositories: Sequence[str],
    *,
    clients: int,
    seconds: float,
    patch: bool = False,
    urls: Sequence[str] = (),
) -> LoadResult:
    """Push images to the server, or to the `urls` of its regions. A push with a Warning header counts as failed."""
    plan = {
        "urls": urls or [server.url],
        "repositories": repositories,
        "token": server.token,
        "clients": clients,
        "layers": LAYERS,
        "layerBytes": LAYER_BYTES,
        "patch": patch,
    }
    return go_loads.run(SOURCE, server, plan, seconds=seconds, size_bytes=LAYERS * LAYER_BYTES)
