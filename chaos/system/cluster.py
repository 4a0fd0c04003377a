"""Five members in three regions of the WAN lab, with TLS, authentication, a volume each, and a bucket.

Each member has its own site in the lab. On etcd, each site also has an etcd member.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path

from chaos.harness.access import RBAC
from chaos.harness.etcd import Engine
from chaos.harness.node import KILL_ON_PARENT_EXIT, Settings
from chaos.harness.seaweed import WARM_UP_WRITES, SeaweedSetup, configure_seaweed
from chaos.histories.mutations import mutation_environment
from chaos.lab.cluster import Lab, LabSettings, create_lab
from chaos.lab.errors import LabStateError
from chaos.lab.topology import LinkSettings, Topology
from chaos.system import scenario
from chaos.system.recorder import eventually
from chaos.system.scenario import MEMBERS, region_of
from node.config.buckets import S3Config
from node.pki.ca import CertificateAuthority
from node.pki.credentials import store_file
from node.storage.bucket.s3 import S3Client
from replication.stores import StoreError

_BUCKET = "blobs"
_CERTIFICATE_DAYS = 30
# A replicator keeps 32 connections instead of 4 to a member that is at least 25 ms away. No round trip may be close to
# that, or the number of descriptors would change at random. The large pools are between the members that are measured.
_WAN_LINK = LinkSettings(delay_ms=7, jitter_ms=2)
_DISTANT_LINK = LinkSettings(delay_ms=16, jitter_ms=2)


@dataclass(frozen=True, slots=True)
class SystemCluster:
    """The lab, and the S3 server of its bucket. `host` is the address at which the members reach this process."""

    lab: Lab
    directory: Path
    host: str
    s3_server: subprocess.Popen[bytes]

    @property
    def backups(self) -> Path:
        """The parent of the backups' destinations."""
        return self.directory / "backups"

    @property
    def access_settings(self) -> Settings:
        """The settings for TLS and authentication."""
        return {
            **RBAC,
            "auth.token_seconds": 86400,
            "listen.tls_certificate": str(self.directory / "tls/node.crt"),
            "listen.tls_key": str(self.directory / "tls/node.key"),
        }

    def client_tls(self) -> ssl.SSLContext:
        """Return a context that trusts only the registry's certificate, which all members share."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.directory / "tls/ca.crt")
        context.check_hostname = False
        return context


@contextlib.asynccontextmanager
async def system_cluster(directory: Path, engine: Engine, seed: int, mutation: str) -> AsyncIterator[SystemCluster]:
    """Create the cluster in an absolute `directory`, with no member started yet.

    Raises:
        LabError: a tool is missing, or this user cannot create network namespaces.
        Stalled: the S3 server did not start.
    """
    weed = shutil.which("weed", path=Path(sys.prefix, "tools", "bin")) or shutil.which("weed")
    if weed is None:
        raise LabStateError("SeaweedFS is not installed: run .ci/install-clients")

    certificate = CertificateAuthority.create().issue("registry", _CERTIFICATE_DAYS)
    for name, content in certificate.files.items():
        store_file(directory, name, content)
    (directory / "tmp").mkdir()
    environment = {"TMPDIR": str(directory / "tmp"), **mutation_environment(mutation)}
    settings = LabSettings(environment=environment, default_copies=2, engine=engine, volumes=True)

    async with contextlib.AsyncExitStack() as stack:
        lab = stack.enter_context(create_lab(_topology(), directory, kind="namespaces", seed=seed, settings=settings))
        stack.push_async_callback(lab.close)
        host = lab[MEMBERS[0]].address.rpartition(".")[0] + ".254"
        s3 = configure_seaweed(directory / "s3", host=host)
        server = stack.enter_context(_start_s3(weed, s3, directory))
        stack.callback(server.kill)

        cluster = SystemCluster(lab, directory, host, server)
        for member in MEMBERS:
            lab[member].configure(_member_settings(cluster, member, s3))
        await eventually("the S3 server", lambda: asyncio.to_thread(_create_bucket, s3))
        yield cluster


def _topology() -> Topology:
    links = {}
    for source, sink in permutations(MEMBERS, 2):
        links[source, sink] = LinkSettings() if region_of(source) == region_of(sink) else _WAN_LINK
    for source, sink in permutations(scenario.LONG_LIVED_MEMBERS, 2):
        links[source, sink] = _DISTANT_LINK
    return Topology(MEMBERS, links, dict.fromkeys(MEMBERS, "cubic"))


def _member_settings(cluster: SystemCluster, member: str, s3: SeaweedSetup) -> Settings:
    destinations = [scenario.REGULAR_BACKUPS]
    if region_of(member) != scenario.DENIED_REGION:  # Only the destination's region must keep VAULT out.
        destinations.append(scenario.DENIED_BACKUPS)

    settings = {
        **cluster.access_settings,
        "node.region": region_of(member),
        "listen.allow_unauthenticated": None,
        "listen.allow_remote_admin": True,
        "http.trusted_proxies": [cluster.host],
        "outbound.allowed_networks": [cluster.host],
        "outbound.allowed_networks_for_projects": [cluster.host],
        "registry.max_staleness_seconds": scenario.MAX_STALE_SECONDS,
        "storage.backup_destinations": [str(cluster.backups / name) for name in destinations],
        "limits.upload_idle_seconds": 60,
        "limits.manifest_cache_bytes": 256 * 1024,
        "audit.max_bytes": 1024**2,
        "wal.segment_bytes": 65536,
        "wal.retain_bytes": 65536,
    }
    if member in scenario.BUCKET_MEMBERS:
        settings["s3.bucket"] = _BUCKET
        settings["s3.endpoint"] = s3.endpoint
        settings["s3.credentials"] = str(s3.credentials)
        settings["s3.path_style"] = True
    return settings


def _start_s3(program: str, s3: SeaweedSetup, directory: Path) -> subprocess.Popen[bytes]:
    command = [*KILL_ON_PARENT_EXIT, program, *s3.arguments]
    with (directory / "s3.log").open("wb") as log:
        return subprocess.Popen(command, env=s3.environment, cwd=directory / "s3", stdout=log, stderr=log)


def _create_bucket(s3: SeaweedSetup) -> bool:
    config = S3Config(bucket=_BUCKET, endpoint=s3.endpoint, credentials=str(s3.credentials), path_style=True)
    with contextlib.closing(S3Client(config).open()) as client:
        try:
            client.wait(client.call("create_bucket"))
        except StoreError as error:
            if "BucketAlready" not in str(error):
                return False

        try:
            for _ in range(WARM_UP_WRITES):
                client.wait(client.call("put_object", Key="warm-up", Body=b"content"))
            client.wait(client.call("delete_object", Key="warm-up"))
        except StoreError:
            return False
    return True
