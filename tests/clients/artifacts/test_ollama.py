"""Runs ollama against a single node and against three regions.

MERIDIAN_MODEL_BYTES sets the size of the model. Ollama transfers a blob in several parts if it is larger than 100 MB.
"""

from __future__ import annotations

import json
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.harness.servers import running
from chaos.harness.images import descriptor_of, digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT
from chaos.harness.ports import free_ports
from tests.clients.inspection import RegistryInspector
from tests.clients.layouts import DOCKER_MANIFEST
from tests.clients.workspace import Workspace, find_program
from tests.support.content import noise

pytestmark = pytest.mark.slow

MODEL_BYTES = int(os.environ.get("MERIDIAN_MODEL_BYTES", "1000000"))


@pytest.fixture(scope="module")
def certificate() -> None:
    """Run the regions without authentication, because ollama can log in only with its own kind of key."""


@contextmanager
def ollama_home(directory: Path, registry: str) -> Iterator[Workspace]:
    """Run `ollama serve` in a new home directory, and yield a workspace whose clients use that server."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    # The proxy does not exist, which keeps the server from reaching ollama.com. Go uses no proxy for loopback.
    variables = {"OLLAMA_HOST": address, "OLLAMA_NO_CLOUD": "1", "HTTPS_PROXY": "http://127.0.0.1:1"}
    home = Workspace(directory, registry, variables)
    command = ["setsid", *KILL_ON_PARENT_EXIT, find_program("ollama"), "serve"]
    with running(command, directory, f"http://{address}/", home.environment):
        yield home


def gguf_model(size_bytes: int) -> bytes:
    """Return a GGUF version 3 file with one metadata entry and one tensor of 32-bit floats."""

    def string(text: bytes) -> bytes:
        return struct.pack("<Q", len(text)) + text

    header = b"GGUF" + struct.pack("<IQQ", 3, 1, 1)
    header += string(b"general.architecture") + struct.pack("<I", 8) + string(b"llama")
    header += string(b"token_embd.weight") + struct.pack("<IQIQ", 1, size_bytes // 4, 0, 0)
    return header + bytes(-len(header) % 32) + noise(size_bytes)


def blobs_in(home: Workspace) -> set[str]:
    """Return the digests of the blobs that ollama has stored, computed from their content."""
    return {digest_of(file.read_bytes()) for file in (home.directory / ".ollama/models/blobs").iterdir()}


def add_tensor_model(home: Workspace, name: str) -> None:
    """Write a model with one layer for each tensor into ollama's store."""
    models = home.directory / ".ollama/models"
    config, tensors = b'{"model_format": "safetensors"}', [noise(MODEL_BYTES // 2**n, n) for n in range(8)]
    for blob in (config, *tensors):
        (models / "blobs" / digest_of(blob).replace(":", "-")).write_bytes(blob)
    manifest = {
        "schemaVersion": 2,
        "mediaType": DOCKER_MANIFEST,
        "config": descriptor_of(config, "application/vnd.docker.container.image.v1+json"),
        "layers": [
            descriptor_of(tensor, "application/vnd.ollama.image.tensor") | {"name": f"layers.{n}.weight"}
            for n, tensor in enumerate(tensors)
        ],
    }
    (models / "manifests" / name).mkdir(parents=True)
    (models / "manifests" / name / "latest").write_text(json.dumps(manifest))


def test_push_and_pull(registry: str, inspector: RegistryInspector, repository: str, tmp_path: Path) -> None:
    """Ollama has separate transfer code for GGUF models and for models with tensor layers, so this uses one of each."""
    gguf, tensors, weights = f"{repository}-gguf", f"{repository}-tensors", gguf_model(MODEL_BYTES)
    with ollama_home(tmp_path / "source", registry) as source, ollama_home(tmp_path / "empty", registry) as empty:
        (source.directory / "model.gguf").write_bytes(weights)
        (source.directory / "Modelfile").write_text("FROM ./model.gguf\n")
        source.run("ollama", "create", f"{registry}/{gguf}")
        add_tensor_model(source, f"{registry}/{tensors}")
        for name in (gguf, tensors):
            source.run("ollama", "push", "--insecure", f"{registry}/{name}")
            empty.run("ollama", "pull", "--insecure", f"{registry}/{name}")
    assert digest_of(weights) in inspector.tree(gguf, "latest")
    assert blobs_in(empty) == blobs_in(source)
