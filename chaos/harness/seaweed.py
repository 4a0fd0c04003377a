"""Configures SeaweedFS, which is the real S3 server of the tests and benchmarks."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from pathlib import Path

from chaos.harness.ports import free_ports
from consensus.system import entropy

# Without a key, SeaweedFS rejects requests for server-side encryption.
ENCRYPTION_ENV = {"WEED_S3_SSE_KEY": "any words make a key"}
PORTS = ("master", "volume", "filer", "s3")
# Without these limits, SeaweedFS uses all available memory and takes CPU time from the processes being measured.
RESOURCE_LIMIT_ENV = {"GOMEMLIMIT": "1GiB", "GOGC": "50"}
# Each bucket takes seven volumes, which start empty. The automatic limit would need 7 GiB of free space per bucket.
MAX_VOLUMES = 1000
# A master that has volumes delays all writes for 15 s after its start. The first write creates a volume, so a new
# server is ready only when the second write has finished.
WARM_UP_WRITES = 2


@dataclass(frozen=True, slots=True)
class SeaweedSetup:
    """The arguments and the environment of `weed`, its S3 URL, and a credentials file in the AWS format."""

    arguments: list[str]
    environment: dict[str, str]
    endpoint: str
    credentials: Path


def configure_seaweed(directory: Path, *, host: str = "127.0.0.1", port: int = 0) -> SeaweedSetup:
    """Write the files of a server that stores its data in `directory`. Existing credentials are kept."""
    directory.mkdir(parents=True, exist_ok=True)
    access_key = "meridian"
    secret_file = directory / "secret-key"
    if not secret_file.exists():
        secret_file.write_text(entropy.token_bytes(16).hex())
    secret_key = secret_file.read_text()
    actions = ["Admin", "Read", "Write", "List", "Tagging"]
    identity = {
        "name": "tests",
        "credentials": [{"accessKey": access_key, "secretKey": secret_key}],
        "actions": actions,
    }
    (directory / "identities.json").write_text(json.dumps({"identities": [identity]}))
    credentials = directory / "credentials"
    credentials.write_text(f"[default]\naws_access_key_id = {access_key}\naws_secret_access_key = {secret_key}\n")
    (directory / "data").mkdir(exist_ok=True)
    ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))
    ports["s3"] = port or ports["s3"]
    port_flags = [f"-{name}.port={number}" for name, number in ports.items()]
    port_flags += [f"-{name}.port.grpc={number}" for name, number in zip(PORTS, free_ports(len(PORTS)), strict=True)]
    arguments = [
        "-logtostderr",
        "server",
        f"-dir={directory / 'data'}",
        f"-ip={host}",
        "-master.telemetry=false",
        "-master.volumeSizeLimitMB=1024",
        f"-volume.max={MAX_VOLUMES}",
        "-volume.preStopSeconds=0",
        "-s3",
        f"-s3.config={directory / 'identities.json'}",
        "-s3.port.iceberg=0",
        *port_flags,
    ]
    environment = {**os.environ, **RESOURCE_LIMIT_ENV, **ENCRYPTION_ENV}
    return SeaweedSetup(arguments, environment, f"http://{host}:{ports['s3']}", credentials)
