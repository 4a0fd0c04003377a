"""`meridian local demo`: push a small image to one local region, pull it from the others, and add sample content.

The demo builds the images itself and speaks the OCI distribution API directly, so it needs no container tool.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import signal
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FrameType

import httpx

from consensus.system import clock, entropy
from node.client.local_cluster import ADMIN, LocalClusterError
from node.features.security.inspection.model import ConvertRequest
from node.local import access
from node.local.artifacts import MANIFEST_TYPE, BuiltManifest, build_config, build_layer, build_manifest
from node.local.cluster import LocalCluster, LocalRegion, stop, wait_ready
from node.local.members import LocalMembership, removed_regions
from node.local.samples import sample_advisories, sample_repositories, sample_resources
from node.local.up import READY_SECONDS, Echo

REPOSITORY = "demo/hello"
TAG = "latest"
REQUEST_TIMEOUT_SECONDS = 30.0
RETRY_SECONDS = 0.5
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def run_demo(cluster: LocalCluster, environ: Mapping[str, str], echo: Echo) -> None:
    """Push a new image to the first running region, then pull and verify it in each of the other running regions.

    The demo then adds the sample content. If no region is running, it starts a temporary cluster instead, which gets no
    sample content and is removed afterwards.

    Raises:
        LocalClusterError: fewer than two regions are available, a request failed, or the pulled bytes differ.
    """
    if len(cluster.regions) < 2:
        raise LocalClusterError("the demo needs at least two regions, but REGIONS lists only one")
    with contextlib.ExitStack() as stack:
        removed = removed_regions(cluster)
        regions = [region for region in cluster.regions if region.directory.supervisor_pid() and region not in removed]
        is_temporary = not regions
        if is_temporary:
            echo("No local cluster is running, so the demo starts a temporary one.")
            cluster = stack.enter_context(_temporary_cluster(environ))
            regions = list(cluster.regions)
        if len(regions) < 2:
            raise LocalClusterError("the demo needs at least two running regions; see `meridian local status`")
        _push_and_pull(regions, cluster.admin_password(), echo)
        if is_temporary:
            echo("Run `make up` before `make demo` to get a cluster with sample content to look at in the console.")
            return
        _push_samples(regions, cluster.admin_password(), echo)
        region_names = [region.name for region in cluster.regions if region not in removed]
        _apply_samples(cluster, regions[0], region_names, echo)
        echo(f"Console: {regions[0].console_url} (log in as {ADMIN}, with the password in {cluster.password_file})")


def _push_and_pull(regions: Sequence[LocalRegion], password: str, echo: Echo) -> None:
    image = _build_image()
    for region in regions:
        started_at = clock.monotonic()
        with _connect(region, REPOSITORY, password) as client:
            if region is regions[0]:
                _push(client, image, [TAG], set())
            else:
                _pull(client, image)
        verb = "Pushed" if region is regions[0] else "Pulled"
        milliseconds = 1000 * (clock.monotonic() - started_at)
        echo(f"{verb} {region.address}/{REPOSITORY}:{TAG} in region {region.name} ({milliseconds:.0f} ms)")
    echo(f"Every region returned the same image, {image.digest}")


def _push_samples(regions: Sequence[LocalRegion], password: str, echo: Echo) -> None:
    """Push each sample repository to one of the regions. A complete repository is skipped, so its tags do not move."""
    repositories = sample_repositories()
    added = 0
    for (name, pushes), region in zip(repositories.items(), itertools.cycle(regions)):
        with _connect(region, name, password) as client:
            last, _ = pushes[-1]
            if client.head(f"manifests/{last.digest}", headers={"Accept": last.media_type}).is_success:
                continue

            uploaded: set[str] = set()
            for manifest, tags in pushes:
                _push(client, manifest, tags, uploaded)
            added += 1
    echo(f"Sample repositories under demo/: {added} pushed, {len(repositories) - added} already present")


def _apply_samples(cluster: LocalCluster, region: LocalRegion, region_names: Sequence[str], echo: Echo) -> None:
    """Apply the sample resources as `admin`. The images are useful without them, so a refusal is only a warning."""
    resources = sample_resources(region_names)
    password = cluster.admin_password()
    try:
        with _connect(region, REPOSITORY, password) as client:
            body = {"resources": resources, "owner": "demo"}
            client.post(f"http://{region.address}/api/v1/apply", json=body, auth=(ADMIN, password))
            _import_advisories(client, f"http://{region.address}/api/v1/advisories", password)
    except LocalClusterError as error:
        echo(f"warning: the sample resources were not applied: {error}")
    else:
        parts = [(resource["kind"], resource.get("project"), resource["name"]) for resource in resources]
        names = ["/".join(filter(None, name_parts)) for name_parts in parts]
        echo(f"Sample resources: {', '.join(names)}")


def _import_advisories(client: httpx.Client, url: str, password: str) -> None:
    """Import the sample advisories, which fit in one part."""
    from node.features.security.inspection.advisories.feed import convert_feed

    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "demo.jsonl")
        path.write_text("\n".join(map(json.dumps, sample_advisories())))
        summary = convert_feed(ConvertRequest(str(path), directory))
        part = {"content": base64.b64encode(Path(directory, "0").read_bytes()).decode()}
    digest = client.post(f"{url}/parts", json=part, auth=(ADMIN, password)).json()["digest"]
    newest_ms = dict.fromkeys(summary.newest_ms, 0)  # The samples have a fixed date, so their age counts from now.
    feed = {"origin": "meridian local demo", "parts": [digest], "records": summary.records, "newest_ms": newest_ms}
    client.post(f"{url}/feeds", json={"feeds": [feed]}, auth=(ADMIN, password))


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
            previous = signal.signal(signum, handler)
            stack.callback(signal.signal, signum, previous)
        yield


def _build_image() -> BuiltManifest:
    """Build an image with one text file. The text is random, so no region can have the layer already."""
    text = f"Hello from Meridian. This is image {entropy.token_bytes(8).hex()}.\n".encode()
    layers = [build_layer({"hello.txt": text})]
    return build_manifest(build_config(layers), layers)


class _RetryingTransport(httpx.HTTPTransport):
    """Repeats a request while the region is unavailable, as it is during an election, for REQUEST_TIMEOUT_SECONDS."""

    def handle_request(self, request: httpx.Request) -> httpx.Response:
        deadline = clock.monotonic() + REQUEST_TIMEOUT_SECONDS
        while True:
            response = super().handle_request(request)
            if response.status_code != httpx.codes.SERVICE_UNAVAILABLE or clock.monotonic() >= deadline:
                return response
            response.close()
            time.sleep(RETRY_SECONDS)


@contextlib.contextmanager
def _connect(region: LocalRegion, repository: str, password: str) -> Iterator[httpx.Client]:
    """Yield a client for a repository in `region`. Any failed request other than a HEAD raises LocalClusterError.

    The client logs in as `admin` only if the region requires a login.
    """

    def require_success(response: httpx.Response) -> None:
        if not response.is_success and response.request.method != "HEAD":
            request = f"{response.request.method} {response.url.path}"
            raise LocalClusterError(
                f"region {region.name}: {request} returned {response.status_code}: {response.read().decode()}"
            )

    try:
        with httpx.Client(
            base_url=f"http://{region.address}/v2/{repository}/",
            timeout=REQUEST_TIMEOUT_SECONDS,
            trust_env=False,
            transport=_RetryingTransport(verify=False),  # Nothing here uses TLS, and loading the CAs takes time.
        ) as client:
            if client.get(f"http://{region.address}/v2/").status_code == httpx.codes.UNAUTHORIZED:
                client.auth = (ADMIN, password)
            client.event_hooks = {"response": [require_success]}
            yield client
    except httpx.HTTPError as error:
        raise LocalClusterError(f"region {region.name}: request to {region.address} failed: {error}") from error


def _push(client: httpx.Client, manifest: BuiltManifest, tags: Sequence[str], uploaded: set[str]) -> None:
    """Push a manifest with its children and blobs. `uploaded` collects the digests of the repository's blobs."""
    for child in manifest.children:
        _push(client, child, (), uploaded)
    for blob in manifest.blobs:
        if (digest := blob.digest) not in uploaded:
            client.post("blobs/uploads/", params={"digest": digest}, content=blob.content)
            uploaded.add(digest)
    for reference in tags or [manifest.digest]:
        client.put(f"manifests/{reference}", content=manifest.content, headers={"Content-Type": manifest.media_type})


def _pull(client: httpx.Client, image: BuiltManifest) -> None:
    expected = {f"manifests/{TAG}": image.content} | {f"blobs/{blob.digest}": blob.content for blob in image.blobs}
    for path, content in expected.items():
        response = client.get(path, headers={"Accept": MANIFEST_TYPE})
        if response.content != content:
            raise LocalClusterError(f"{response.url} returned other bytes than the demo pushed")
