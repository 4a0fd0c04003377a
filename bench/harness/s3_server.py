"""Runs SeaweedFS on loopback as a real S3 server for tests and benchmarks."""

from __future__ import annotations

import hashlib
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.harness.servers import ServerFailed, program, running
from chaos.harness.seaweed import configure_seaweed
from consensus.system import clock

STOP_SECONDS = 1.0  # A graceful shutdown takes 15 s, and the data is no longer needed.
LOADED_AGE_SECONDS = 86_400


@dataclass(frozen=True)
class SeaweedServer:
    """A running SeaweedFS server.

    `credentials` is the path of a credentials file in the AWS format. `shell_flags` connect `weed shell` to the server.
    """

    endpoint: str
    credentials: Path
    pid: int
    shell_flags: tuple[str, ...] = ()


@contextmanager
def seaweed_server(directory: Path, *, port: int = 0) -> Iterator[SeaweedServer]:
    """Run a SeaweedFS server that stores its data in `directory` until the context exits.

    A server that is started again in the same directory has the same objects and credentials.
    """
    setup = configure_seaweed(directory, port=port)
    command = [program("weed"), *setup.arguments]
    flags = dict(argument.split("=", 1) for argument in setup.arguments if "=" in argument)
    shell_flags = tuple(
        f"-{service}={flags['-ip']}:{flags[f'-{service}.port']}.{flags[f'-{service}.port.grpc']}"
        for service in ("master", "filer")
    )
    with running(command, directory, f"{setup.endpoint}/healthz", setup.environment, stop_seconds=STOP_SECONDS) as pid:
        yield SeaweedServer(setup.endpoint, setup.credentials, pid, shell_flags)


def load_objects(server: SeaweedServer, bucket: str, objects: Iterable[tuple[str, bytes]]) -> None:
    """Store small objects, given by key and content, as if they had been written a day ago.

    They are imported as entries of SeaweedFS's filer with inline content, which is much faster than S3 requests.

    Raises:
        ServerFailed: the import failed.
    """
    written_at = clock.wall_ms() // 1000 - LOADED_AGE_SECONDS
    with tempfile.NamedTemporaryFile(dir=server.credentials.parent, suffix=".meta") as file:
        for key, content in objects:
            entry = _filer_entry(f"/buckets/{bucket}/{key}", content, written_at)
            file.write(len(entry).to_bytes(4, "big") + entry)
        file.flush()

        command = [program("weed"), "shell", *server.shell_flags]
        script = f"fs.meta.load -v=false -concurrency=16 {file.name}\n"
        process = subprocess.run(command, input=script, capture_output=True, text=True, check=False)
    if "is loaded" not in process.stdout:
        raise ServerFailed(f"SeaweedFS did not import the objects: {process.stdout[-500:]} {process.stderr[-500:]}")


def _filer_entry(path: str, content: bytes, written_at: int) -> bytes:
    """Encode the message `FullEntry` of SeaweedFS's filer.proto."""
    directory, _, name = path.rpartition("/")
    md5 = hashlib.md5(content).digest()
    attributes = _protobuf({1: len(content), 2: written_at, 3: 0o660, 6: written_at, 14: md5})  # 3 is the file mode.
    entry = _protobuf({1: name.encode(), 4: attributes, 9: content})
    return _protobuf({1: directory.encode(), 2: entry})


def _protobuf(fields: dict[int, int | bytes]) -> bytes:
    """Encode a Protocol Buffers message from its values by field number."""
    message = b""
    for number, value in fields.items():
        if isinstance(value, int):
            message += _varint(number << 3) + _varint(value)
        else:
            message += _varint(number << 3 | 2) + _varint(len(value)) + value
    return message


def _varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)
