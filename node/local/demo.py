"""`meridian local demo`: push a small image to one local region and pull it from the others.

The demo builds the image itself and speaks the OCI distribution API directly, so it needs no container tool.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import json
import signal
import tarfile
import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import FrameType

import httpx

from consensus.system import clock, entropy
from node.local import access
from node.local.cluster import ADMIN, LocalCluster, LocalClusterError, LocalRegion, stop, wait_ready
from node.local.members import LocalMembership, removed_regions
from node.local.up import READY_SECONDS, Echo

REPOSITORY = "demo/hello"
TAG = "latest"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
REQUEST_TIMEOUT_SECONDS = 30.0
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(frozen=True, slots=True)
class _Image:
    manifest: bytes
    blobs: tuple[bytes, ...]


def run_demo(cluster: LocalCluster, environ: Mapping[str, str], echo: Echo) -> None:
    """Push a new image to the first running region, then pull and verify it in each of the other running regions.

    If no region is running, the demo starts a temporary cluster and removes it afterwards.

    Raises:
        LocalClusterError: fewer than two regions are available, a request failed, or the pulled bytes differ.
    """
    if len(cluster.regions) < 2:
        raise LocalClusterError("the demo needs at least two regions, but REGIONS lists only one")
    with contextlib.ExitStack() as stack:
        removed = removed_regions(cluster)
        regions = [each for each in cluster.regions if each.directory.supervisor_pid() and each not in removed]
        if not regions:
            echo("No local cluster is running, so the demo starts a temporary one.")
            cluster = stack.enter_context(_temporary_cluster(environ))
            regions = list(cluster.regions)
        if len(regions) < 2:
            raise LocalClusterError("the demo needs at least two running regions; see `meridian local status`")
        image = _build_image()
        for region in regions:
            verb, transfer = ("Pushed", _push) if region is regions[0] else ("Pulled", _pull)
            started_at = clock.monotonic()
            with _connect(region, cluster.admin_password()) as client:
                transfer(client, image)
            milliseconds = 1000 * (clock.monotonic() - started_at)
            echo(f"{verb} {region.address}/{REPOSITORY}:{TAG} in region {region.name} ({milliseconds:.0f} ms)")
        echo(f"Every region returned the same image, {_digest(image.manifest)}")


@contextlib.contextmanager
def _temporary_cluster(environ: Mapping[str, str]) -> Iterator[LocalCluster]:
    """Run a cluster in a temporary directory. Its nodes are detached, so a signal must not skip stopping them."""
    with _on_stop_signal(signal.default_int_handler), tempfile.TemporaryDirectory(prefix="meridian-demo-") as directory:
        cluster = LocalCluster.from_environment({**environ, "MERIDIAN_DATA": directory})
        members = LocalMembership.load_or_create(cluster)
        try:
            for region in cluster.regions:
                members.start(region, environ)
            wait_ready(dict.fromkeys(cluster.regions, 0), clock.monotonic() + READY_SECONDS)
            access.set_up(cluster, cluster.regions, login_required=access.is_login_required(environ))
            yield cluster
        finally:
            with _on_stop_signal(signal.SIG_IGN):
                stop(cluster.directories())


@contextlib.contextmanager
def _on_stop_signal(handler: Callable[[int, FrameType | None], object] | signal.Handlers) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for signum in STOP_SIGNALS:
            stack.callback(signal.signal, signum, signal.signal(signum, handler))
        yield


def _build_image() -> _Image:
    """Build an image with one text file. The text is random, so no region can have the layer already."""
    text = f"Hello from Meridian. This is image {entropy.token_bytes(8).hex()}.\n".encode()
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        entry = tarfile.TarInfo("hello.txt")
        entry.size = len(text)
        tar.addfile(entry, io.BytesIO(text))
    layer = gzip.compress(archive.getvalue())
    rootfs = {"type": "layers", "diff_ids": [_digest(archive.getvalue())]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "config": {}, "rootfs": rootfs}).encode()
    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": _descriptor("application/vnd.oci.image.config.v1+json", config),
        "layers": [_descriptor("application/vnd.oci.image.layer.v1.tar+gzip", layer)],
    }
    return _Image(json.dumps(manifest).encode(), (config, layer))


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _descriptor(media_type: str, content: bytes) -> dict[str, object]:
    return {"mediaType": media_type, "digest": _digest(content), "size": len(content)}


@contextlib.contextmanager
def _connect(region: LocalRegion, password: str) -> Iterator[httpx.Client]:
    """Yield a client for the demo's repository in `region`. Any failed request raises LocalClusterError.

    The client logs in as `admin` only if the region requires a login.
    """

    def require_success(response: httpx.Response) -> None:
        if not response.is_success:
            request = f"{response.request.method} {response.url.path}"
            raise LocalClusterError(
                f"region {region.name}: {request} returned {response.status_code}: {response.read().decode()}"
            )

    try:
        with httpx.Client(
            base_url=f"http://{region.address}/v2/{REPOSITORY}/",
            timeout=REQUEST_TIMEOUT_SECONDS,
            trust_env=False,
        ) as client:
            if client.get(f"http://{region.address}/v2/").status_code == httpx.codes.UNAUTHORIZED:
                client.auth = (ADMIN, password)
            client.event_hooks = {"response": [require_success]}
            yield client
    except httpx.HTTPError as error:
        raise LocalClusterError(f"region {region.name}: request to {region.address} failed: {error}") from error


def _push(client: httpx.Client, image: _Image) -> None:
    for blob in image.blobs:
        client.post("blobs/uploads/", params={"digest": _digest(blob)}, content=blob)
    client.put(f"manifests/{TAG}", content=image.manifest, headers={"Content-Type": MANIFEST_TYPE})


def _pull(client: httpx.Client, image: _Image) -> None:
    expected = {f"manifests/{TAG}": image.manifest} | {f"blobs/{_digest(blob)}": blob for blob in image.blobs}
    for path, content in expected.items():
        response = client.get(path, headers={"Accept": MANIFEST_TYPE})
        if response.content != content:
            raise LocalClusterError(f"{response.url} returned other bytes than the demo pushed")
