"""Settings for Azure Blob Storage and Google Cloud Storage in tests, and the emulators of both."""

from __future__ import annotations

import base64
import json
import os
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

import httpx
from azure.core.credentials import AzureNamedKeyCredential
from azure.storage.blob import ContainerClient
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from chaos.harness.ports import free_ports
from node.config.buckets import AzureConfig, BucketConfig, GcsConfig
from tests.support.deploy.tools import DEPLOY_TOOLS, tool
from tests.support.storage.buckets import PART_BYTES
from tests.support.storage.cloud_imitations import ACCOUNT, BUCKET, SERVICE_ACCOUNT, GcsImitation, serving
from tests.support.waiting import eventually

ACCOUNT_KEY = base64.b64encode(b"the key of the test account").decode()


class Service(NamedTuple):
    """A server process, and the settings for its bucket."""

    settings: BucketConfig
    pid: int


def azure_settings(endpoint: str, directory: Path) -> AzureConfig:
    key_file = directory / "account-key"
    key_file.write_text(f"{ACCOUNT_KEY}\n")
    return AzureConfig(
        container=BUCKET,
        account=ACCOUNT,
        endpoint=f"{endpoint}/{ACCOUNT}",
        credentials=str(key_file),
        part_bytes=PART_BYTES,
    )


def gcs_settings(endpoint: str, directory: Path, token_endpoint: str = "") -> GcsConfig:
    key_file = directory / "service-account.json"
    key = {
        "type": "service_account",
        "client_email": SERVICE_ACCOUNT,
        "private_key": _private_key(),
        "token_uri": f"{token_endpoint or endpoint}/token",
    }
    key_file.write_text(json.dumps(key))
    return GcsConfig(bucket=BUCKET, endpoint=endpoint, credentials=str(key_file), part_bytes=PART_BYTES)


@contextmanager
def azurite(directory: Path) -> Iterator[Service]:
    """Run Azurite with one empty container."""
    (port,) = free_ports(1)
    program = tool(DEPLOY_TOOLS.with_name("azurite") / "node_modules/.bin/azurite-blob")
    options = ("--skipApiVersionCheck", "--silent", "--location", str(directory))
    command = [program, "--blobHost", "127.0.0.1", "--blobPort", str(port), *options]
    with _running(command, directory, port, AZURITE_ACCOUNTS=f"{ACCOUNT}:{ACCOUNT_KEY}") as pid:
        settings = azure_settings(f"http://127.0.0.1:{port}", directory)
        with ContainerClient(settings.endpoint, BUCKET, AzureNamedKeyCredential(ACCOUNT, ACCOUNT_KEY)) as container:
            container.create_container()
        yield Service(settings, pid)


@contextmanager
def fake_gcs_server(directory: Path) -> Iterator[Service]:
    """Run fake-gcs-server with one empty bucket. It issues no tokens, so the imitation does."""
    (port,) = free_ports(1)
    endpoint = f"http://127.0.0.1:{port}"
    options = ("-backend", "memory", "-external-url", endpoint, "-public-host", f"127.0.0.1:{port}")
    command = [tool("fake-gcs-server"), "-scheme", "http", "-host", "127.0.0.1", "-port", str(port), *options]
    with _running(command, directory, port) as pid, serving(GcsImitation()) as tokens:
        httpx.post(f"{endpoint}/storage/v1/b", json={"name": BUCKET}).raise_for_status()
        yield Service(gcs_settings(endpoint, directory, tokens.endpoint), pid)


@contextmanager
def _running(command: list[str], directory: Path, port: int, **variables: str) -> Iterator[int]:
    directory.mkdir(exist_ok=True)
    log_file = directory / "server.log"
    with (
        log_file.open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log, env=os.environ | variables) as process,
    ):

        def is_listening() -> bool:
            assert process.poll() is None, log_file.read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            eventually(is_listening)
            yield process.pid
        finally:
            process.kill()


@cache
def _private_key() -> str:
    key = rsa.generate_private_key(65537, 2048)
    encoded = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return encoded.decode()
