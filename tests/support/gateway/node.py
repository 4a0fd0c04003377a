"""Runs one node's registry inside the test process, with a real log, state, files and ASGI application.

The module also has helpers that build manifests and check error responses.
"""

from __future__ import annotations

import asyncio
import os
import socket
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NoReturn, cast

import httpx
import msgspec

from chaos.harness import images, oci
from chaos.harness.client import upload_path
from chaos.harness.images import IMAGE_MANIFEST, build_index, build_manifest, descriptor_of, digest_of
from consensus.db import files
from consensus.errors import LogUnavailable
from consensus.log.standalone import StandaloneLog
from consensus.model.names import StoreId
from consensus.proposer import DEFAULT_DEADLINE_SECONDS, Proposer
from consensus.replica import Replica
from consensus.state.machine import StateMachine
from consensus.state.read.view import StateReader
from node.access import UNRESTRICTED, Caller, NoAuthentication
from node.api.node_health import Health
from node.api.oci.app import OciApp, create_app
from node.api.oci.context import AccessControl
from node.config.schema import AuthConfig, Config, NodeConfig, StorageConfig
from node.features.loaded import KINDS
from node.gateway.assembly import Gateway, GatewayInputs, assemble_gateway
from node.http.server import HttpServer
from node.metadata.consistency import StandaloneConsistency
from node.metadata.rpc import MetadataClient
from node.metadata.watch import StateWatch
from node.registry.service import Registry
from node.registry.upload_ids import UploadIds
from node.resources.kinds import ResourceKind
from node.runtime.identity import NodeIdentity
from node.runtime.launch import ProcessSpec
from node.storage.empty_uploads import EmptyUploads, table_path
from node.storage.filesystem import FilesystemStore
from node.storage.uploads import FilesystemUploads
from node.telemetry.audit import Auditor, no_audit
from node.telemetry.records import RequestRecord
from tests.support.consensus.state_node import create_state
from tests.support.content import MIB
from tests.support.gateway.controllers import watching
from tests.support.registries import commit_pending_blobs

DOCKER = "application/vnd.docker.distribution.manifest.v2+json"
NODE_ID = "0" * 31 + "1"
SIGNING_SEED = b"s" * 32
STORE_ID = StoreId("a" * 32)
CLUSTER_ID = "c" * 32

_sizes: dict[str, int] = {}  # The size of all content that has been passed to `remember`, by digest.


@dataclass
class RequestRecorder:
    """A request observer that records what would otherwise be reported to telemetry."""

    started: int = 0
    finished: list[RequestRecord] = field(default_factory=list)

    def request_started(self) -> None:
        self.started += 1

    def __call__(self, record: RequestRecord) -> None:
        self.finished.append(record)


@dataclass
class InProcessNode:
    """The components of one in-process node, and an HTTP client that is connected to it."""

    directory: Path
    config: Config
    proposer: Proposer
    registry: Registry
    app: OciApp
    client: httpx.AsyncClient
    recorder: RequestRecorder
    state_reader: StateReader
    log: StandaloneLog
    blobs: FilesystemStore
    uploads: FilesystemUploads
    upload_ids: UploadIds
    replica: Replica
    state_watch: StateWatch
    gateway: Gateway

    async def push_blob(self, repository: str, content: bytes, *, algorithm: str = "sha256") -> str:
        """Push a blob and return its digest."""
        digest = remember(content, algorithm)
        response = await oci.send(self.client, oci.post_blob(repository, content, digest))
        assert response.status_code == 201, response.text
        return digest

    async def push_manifest(
        self, repository: str, reference: str, content: bytes, *, media_type: str = IMAGE_MANIFEST, **headers: str
    ) -> httpx.Response:
        """Send a manifest PUT and return the response. Underscores in header names become hyphens."""
        remember(content)
        extra_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        request = oci.put_manifest(repository, reference, content, media_type)
        return await oci.send(self.client, request.with_headers(extra_headers))

    async def push_image(self, repository: str, reference: str, seed: str = "", **fields: Any) -> str:
        """Push an image with one layer, whose content depends on `seed`, and return the manifest's digest.

        `reference` is a tag, or "*" to push the manifest by its own digest.
        """
        content = image(await self.push_blob(repository, f"layer {seed}".encode()), **fields)
        await self.push_blob(repository, b"{}")
        response = await self.push_manifest(repository, digest_of(content) if reference == "*" else reference, content)
        assert response.status_code == 201, response.text
        return digest_of(content)

    async def start_upload(self, repository: str) -> str:
        """Start an upload and return the path of its URL."""
        response = await oci.send(self.client, oci.start_upload(repository))
        assert response.status_code == 202
        return upload_path(response)

    def open_upload_count(self) -> int:
        """Return the number of uploads that have files or are empty."""
        directory = self.directory / "uploads"
        with closing(EmptyUploads(table_path(directory))) as table:
            return len({*table.started_ms(), *os.listdir(directory)})

    async def commit_pending(self) -> None:
        """Put the blobs that were acknowledged under a write intent into the log, which usually takes a second."""
        await commit_pending_blobs(self.gateway.services.registry)


@asynccontextmanager
async def in_process_node(
    directory: Path,
    *,
    caller: Caller = UNRESTRICTED,
    auditor: Auditor = no_audit,
    kinds: Sequence[ResourceKind[Any]] = KINDS,
    deadline_seconds: float = DEFAULT_DEADLINE_SECONDS,
    **sections: dict[str, Any],
) -> AsyncIterator[InProcessNode]:
    """Run a node for the duration of the block. `sections` overrides keys of the default configuration.

    Every request comes from `caller`. A new node starts without any event.

    A write that the log has not accepted within `deadline_seconds` gets a 503. Use a short deadline only in tests that
    stop the log, because any disk is occasionally slow.
    """
    sections["node"] = {"data_dir": str(directory), **sections.get("node", {})}
    sections["auth"] = {"mode": "none", **sections.get("auth", {})}
    config = msgspec.convert(sections, Config)
    if files.current(directory / "state") is None:
        create_state(directory / "state", CLUSTER_ID)
    async with AsyncExitStack() as stack:
        state = stack.enter_context(closing(StateMachine.open(directory / "state", CLUSTER_ID)))
        log = StandaloneLog.open(directory / "wal")
        stack.push_async_callback(log.close)
        replica = await stack.enter_async_context(Replica.open(log, state, region=config.node.region))
        state_watch = await stack.enter_async_context(watching(replica, directory / "state"))
        await replica.sync()

        proposer = Proposer(replica, "test", deadline_seconds=deadline_seconds)
        inputs = replace(_open_inputs(config, proposer, state_watch, stack), audit=auditor, kinds=kinds)
        gateway = await assemble_gateway(inputs, stack)

        recorder = RequestRecorder()
        access_control = AccessControl(NoAuthentication(caller))
        app = create_app(gateway.services.registry, config=config, access_control=access_control, observe=recorder)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app=app), base_url="http://registry") as client:
            yield InProcessNode(
                directory=directory,
                config=config,
                proposer=proposer,
                registry=gateway.services.registry,
                app=app,
                client=client,
                recorder=recorder,
                state_reader=inputs.state,
                log=log,
                blobs=cast(FilesystemStore, inputs.blobs),
                uploads=cast(FilesystemUploads, inputs.uploads),
                upload_ids=UploadIds(NODE_ID, inputs.identity.upload_secret),
                replica=replica,
                state_watch=state_watch,
                gateway=gateway,
            )


class _AbsentMetadataServer(MetadataClient):
    """A client whose calls fail at once. The real one would wait a second for the server to start."""

    async def _send(self, request: object, *, seconds: float | None = None, wait_for_server: bool = True) -> NoReturn:
        raise LogUnavailable("no response from the metadata server")


def _open_inputs(config: Config, proposer: Proposer, watch: StateWatch, stack: AsyncExitStack) -> GatewayInputs:
    runtime = stack.enter_context(tempfile.TemporaryDirectory())  # The path of a socket must be short.
    launch = msgspec.structs.replace(gateway_spec(config.data), config=config, runtime=runtime)
    metadata = _AbsentMetadataServer(launch.metadata_socket)  # The status has no leader, term or commit.
    stack.push_async_callback(metadata.close)

    blobs = FilesystemStore.at(config.data / "blobs", store_id=STORE_ID, min_free_bytes=config.storage.min_free_bytes)
    stack.callback(blobs.close)
    state = stack.enter_context(closing(StateReader(config.data / "state")))
    return GatewayInputs(
        launch=launch,
        identity=NodeIdentity(cluster_id=CLUSTER_ID, node_id=NODE_ID, store_id=STORE_ID, upload_secret=b"s" * 32),
        health=Health(launch, metadata),
        state=state,
        watch=watch,
        consistency=StandaloneConsistency(state),
        proposer=proposer,
        blobs=blobs,
        uploads=FilesystemUploads.open(config.data / "uploads", blobs, incarnation="test"),
    )


async def healthy() -> str:
    """Replace `Services.check_health`, which needs the other processes of a node."""
    return ""


def remember(content: bytes, algorithm: str = "sha256") -> str:
    """Return the digest of pushed content, and remember its size so that manifests can refer to it by digest alone."""
    digest = digest_of(content, algorithm)
    _sizes[digest] = len(content)
    return digest


def descriptor_for_digest(digest: str, media_type: str = "application/octet-stream") -> dict[str, Any]:
    """Return a descriptor for a digest. Its size is 1 if the content was never passed to `remember`."""
    return images.descriptor(digest, _sizes.get(digest, 1), media_type)


def image(*layers: bytes | str, **fields: Any) -> bytes:
    """Return an image manifest with an empty config. Each layer is given by its content or by its digest."""
    descriptors = [descriptor_for_digest(each) if isinstance(each, str) else descriptor_of(each) for each in layers]
    return build_manifest(descriptor_of(b"{}", "application/vnd.oci.empty.v1+json"), descriptors, **fields)


def index(*children: bytes | str, **fields: Any) -> bytes:
    """Return an image index. Each manifest is given by its content or by its digest."""
    digests = [each if isinstance(each, str) else remember(each) for each in children]
    return build_index([descriptor_for_digest(digest, IMAGE_MANIFEST) for digest in digests], **fields)


def error_code(response: httpx.Response) -> str:
    """Check that the response has the OCI error format, and return its first error code."""
    assert response.headers["content-type"] == "application/json"
    body = response.json()
    assert list(body) == ["errors"]
    assert body["errors"]
    for error in body["errors"]:
        assert {"code", "message"} <= error.keys() <= {"code", "message", "detail"}
        assert error["message"]
    return str(body["errors"][0]["code"])


@asynccontextmanager
async def serving(node: InProcessNode) -> AsyncIterator[int]:
    """Serve the node with the production HTTP server, and yield its port."""
    listener = socket.create_server(("127.0.0.1", 0))
    port: int = listener.getsockname()[1]
    server = HttpServer(node.app, node.config.limits, fast_path=node.app.fast_path)
    await server.start(listener)
    try:
        yield port
    finally:
        await server.drain(5)


@asynccontextmanager
async def raw_connection(port: int) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Open a TCP connection, on which a test can send bytes that no HTTP client would."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, limit=MIB)
    try:
        yield reader, writer
    finally:
        writer.close()


def gateway_spec(directory: Path, *, free_bytes: int = 0) -> ProcessSpec:
    """Return the arguments of a gateway process whose data and sockets are in `directory`."""
    config = Config(
        node=NodeConfig(region="eu", data_dir=str(directory)),
        auth=AuthConfig(mode="none"),
        storage=StorageConfig(min_free_bytes=free_bytes),
    )
    return ProcessSpec(
        name="gateway-0",
        config=config,
        runtime=str(directory),
        incarnation="0",
        started_ms=0,
        ready_descriptor=-1,
        signing_seed=SIGNING_SEED,
    )
