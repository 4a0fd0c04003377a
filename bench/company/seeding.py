"""Creates the company's cluster, and writes its images directly into the state, the stores and a backup."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, closing
from itertools import chain
from pathlib import Path

import msgspec

from bench.company.dataset import ROBOT, Company, project_resources
from bench.company.operations import run_backup, wait_until_ready
from bench.harness.s3_server import SeaweedServer, load_objects
from bench.harness.state import sha256, stop_and_fill
from chaos.harness import access
from chaos.harness.cluster import REGION_NAMES, ProcessCluster, loopback_cluster
from chaos.harness.etcd import Engine, EtcdCluster
from chaos.harness.node import KILL_ON_PARENT_EXIT, SHORT_LOG, NodeProcess, Settings
from chaos.harness.seaweed import WARM_UP_WRITES
from consensus.model.names import StoreId
from consensus.system import entropy
from node.cluster.settings import ClusterSettings
from node.config.buckets import S3Config
from node.features.operations.backup.archive import OBJECTS
from node.storage.bucket.links import data_key, link_key
from node.storage.bucket.s3 import S3Client

BUCKET = "company"
PROJECTS_PER_REQUEST = 25
PADDING_WRITES = 24  # With PADDING_TAGS each, these are several times the size of the short log.
PADDING_TAGS = 30
WARM_UP_SECONDS = 60.0

Accounts = Mapping[str, tuple[str, str]]  # The user name and the secret of each project's robot.


@asynccontextmanager
async def new_cluster(
    directory: Path, engine: Engine, voters: Sequence[str], learners: Sequence[str] = ()
) -> AsyncIterator[ProcessCluster]:
    """Create a cluster with authentication and the default settings. Its nodes are not started yet."""
    with ExitStack() as stack:
        etcd = stack.enter_context(EtcdCluster(directory)) if engine == "etcd" else None
        cluster = stack.enter_context(
            loopback_cluster(directory, voters, access.RBAC, learners=learners, relayed=(), prefix=KILL_ON_PARENT_EXIT)
        )
        cluster.default_copies = min(len(voters), ClusterSettings().default_copies)
        if etcd:
            cluster.use_etcd(etcd.endpoints)
        try:
            yield cluster
        finally:
            await cluster.close()


def create_bucket(server: SeaweedServer) -> S3Config:
    """Create the bucket, and wait until the server accepts writes without a delay."""
    config = S3Config(bucket=BUCKET, endpoint=server.endpoint, credentials=str(server.credentials), path_style=True)
    with closing(S3Client(config).open()) as s3:
        s3.wait(s3.call("create_bucket"))
        for _ in range(WARM_UP_WRITES):
            s3.wait(s3.call("put_object", seconds=WARM_UP_SECONDS, Key="warm-up", Body=b"content"))
        s3.wait(s3.call("delete_object", Key="warm-up"))
    return config


def bucket_settings(config: S3Config) -> Settings:
    """Return the settings of a node that stores its blobs in this bucket."""
    return {f"s3.{key}": value for key, value in msgspec.structs.asdict(config).items()}


async def start_with_projects(cluster: ProcessCluster, company: Company) -> Accounts:
    """Start the empty cluster, create the projects, and make the members trim the start of the log.

    The images will not be in the log, so a member that joins later must need a snapshot.
    """
    for node in cluster.nodes.values():
        node.configure(SHORT_LOG)
    await cluster.start()

    node = cluster[await cluster.leader()]
    projects = company.projects
    for first in range(0, len(projects), PROJECTS_PER_REQUEST):
        batch = projects[first : first + PROJECTS_PER_REQUEST]
        node.apply(*chain.from_iterable(map(project_resources, batch)))

    accounts = {}
    for project in projects:
        key = access.call(node, "POST", f"/robots/{ROBOT}/keys", project=project)
        accounts[project] = key["username"], key["secret"]

    _pad_log(node)
    return accounts


def _pad_log(node: NodeProcess) -> None:
    for _ in range(PADDING_WRITES):
        tags = [entropy.token_bytes(60).hex() for _ in range(PADDING_TAGS)]
        spec = {"repositories": ["padding/**"], "keep_tags": tags}
        node.apply(*({"kind": "RetentionPolicy", "name": f"padding-{number}", "spec": spec} for number in range(4)))


async def seed_metadata(cluster: ProcessCluster, company: Company, stores: Mapping[str, StoreId]) -> None:
    """Stop the members, write the images to their state, and restore their default settings."""
    await stop_and_fill(cluster, company.commands(stores))
    for node in cluster.nodes.values():
        node.configure(dict.fromkeys(SHORT_LOG))
        shutil.rmtree(node.data_dir / "snapshots", ignore_errors=True)  # An earlier snapshot lacks the images.


async def restart(cluster: ProcessCluster) -> None:
    """Flush the seeded files, start all members, and wait until they are ready."""
    os.sync()
    for node in cluster.nodes.values():
        node.start()
    for node in cluster.nodes.values():
        await wait_until_ready(node)


async def seed(cluster: ProcessCluster, company: Company, server: SeaweedServer, backups: Path) -> Accounts:
    """Start a cluster whose region `eu` has the bucket, with every blob in each region and in the backups."""
    accounts = await start_with_projects(cluster, company)
    rule = {"repositories": ["**"], "regions": REGION_NAMES}
    cluster["us"].apply({"kind": "ReplicationRule", "name": "everywhere", "spec": rule})
    await run_backup(cluster["us"], backups)

    stores = {"eu": StoreId((cluster["eu-1"].data_dir / "bucket").read_text().split()[0])}
    directories = [backups / OBJECTS]
    for region in ("us", "ap"):
        data_dir = cluster[region].data_dir
        stores[region] = StoreId(json.loads((data_dir / "identity").read_text())["store_id"])
        directories.append(data_dir / "blobs/sha256")

    await seed_metadata(cluster, company, stores)
    await asyncio.gather(
        asyncio.to_thread(load_objects, server, BUCKET, _bucket_objects(company)),
        asyncio.to_thread(_write_files, company, directories),
    )
    await restart(cluster)
    return accounts


def _bucket_objects(company: Company) -> Iterator[tuple[str, bytes]]:
    for content in company.blobs():
        name = str(entropy.new_uuid())
        yield data_key(name), content
        yield link_key(sha256(content), name, len(content)), b""


def _write_files(company: Company, directories: Sequence[Path]) -> None:
    """Write each blob to every directory. Hard links would share the ctime, which garbage collection reads."""
    for directory in directories:
        for shard in range(256):
            (directory / f"{shard:02x}").mkdir(parents=True, exist_ok=True)

    for content in company.blobs():
        name = sha256(content).hex
        for directory in directories:
            Path(f"{directory}/{name[:2]}/{name}").write_bytes(content)
