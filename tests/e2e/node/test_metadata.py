"""Tests for the metadata server as a process without a supervisor."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec
import pytest

from consensus.model.names import RepositoryName
from consensus.state.read.view import StateReader
from consensus.version import MAX_CLUSTER_VERSION
from node.config.schema import Config, NodeConfig
from node.metadata.rpc import MetadataClient
from node.runtime.identity import NodeIdentity
from node.runtime.launch import READY, STARTED, ProcessSpec
from tests.support.cli import clean_environment

METADATA_PROGRAM = """
import msgspec, sys
from node.metadata import process
from node.runtime.launch import ProcessSpec
process.main(msgspec.json.decode(sys.stdin.buffer.read(), type=ProcessSpec))
"""


@contextmanager
def metadata_server(data: Path) -> Iterator[tuple[subprocess.Popen[bytes], int]]:
    """Start only the metadata server, and yield its process and the pipe on which it reports readiness."""
    reader, writer = os.pipe()
    spec = ProcessSpec(
        name="metadata",
        config=Config(node=NodeConfig(data_dir=str(data))),
        runtime=str(data),
        incarnation="0",
        started_ms=0,
        ready_descriptor=writer,
    )
    process = subprocess.Popen(
        [sys.executable, "-P", "-c", METADATA_PROGRAM],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        pass_fds=(writer,),
        env=clean_environment({}),
    )
    os.close(writer)
    assert process.stdin
    try:
        process.stdin.write(msgspec.json.encode(spec))
        process.stdin.close()
        yield process, reader
    finally:
        os.close(reader)
        process.kill()
        process.wait(60)
        assert process.stderr
        process.stderr.close()


def failure_record(process: subprocess.Popen[bytes]) -> dict[str, str]:
    """Wait for the process to fail, and return its `metadata_failed` log record."""
    assert process.stderr
    lines = [json.loads(line) for line in process.stderr if line.startswith(b"{")]
    assert process.wait(60) == 1
    return next(line for line in lines if line["event"] == "metadata_failed")


async def register(data: Path) -> tuple[int, int]:
    client = MetadataClient(data / "metadata.sock")
    try:
        identity = await client.register("test")
        return identity, (await client.status()).applied
    finally:
        await client.close()


def test_new_node_has_the_highest_cluster_version_before_it_serves(tmp_path: Path) -> None:
    NodeIdentity.load_or_create(tmp_path)
    with metadata_server(tmp_path) as (_, ready):
        assert os.read(ready, 1) == STARTED
        with closing(StateReader(tmp_path / "state")) as state_reader:
            assert state_reader.read_blocking(lambda txn: txn.cluster_version) == MAX_CLUSTER_VERSION


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_acknowledged_writes_survive_a_restart(tmp_path: Path, number: signal.Signals) -> None:
    NodeIdentity.load_or_create(tmp_path)
    last = 0
    for _ in range(2):
        with metadata_server(tmp_path) as (process, ready):
            assert os.read(ready, 1) + os.read(ready, 1) == STARTED + READY
            identity, applied = asyncio.run(register(tmp_path))
            assert applied >= identity > last
            last = identity
            process.send_signal(number)
            assert process.wait(60) == (0 if number == signal.SIGTERM else -number)
        (tmp_path / "metadata.sock").unlink(missing_ok=True)
    state_reader = StateReader(tmp_path / "state")
    assert state_reader.applied() == last
    assert not state_reader.read_blocking(lambda txn: txn.has_repository(RepositoryName("team/app")))
    state_reader.close()


def test_state_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    identity = NodeIdentity.load_or_create(tmp_path)
    with metadata_server(tmp_path) as (process, ready):
        assert os.read(ready, 1) + os.read(ready, 1) == STARTED + READY
    path = tmp_path / "identity"
    path.write_text(path.read_text().replace(identity.cluster_id, "f" * 32))
    with metadata_server(tmp_path) as (process, ready):
        assert os.read(ready, 1) == b""
        record = failure_record(process)
    assert (record["error"], "its own data directory" in record["reason"]) == ("StateRejected", True)


def test_corrupt_identity_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "identity").write_text("{}")
    with metadata_server(tmp_path) as (process, _):
        assert failure_record(process)["error"] == "IdentityError"
