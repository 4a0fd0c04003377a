"""The load of whole pulls, which whole_pulls.go generates. wrk cannot pass a token from one response to the next."""

from __future__ import annotations

from pathlib import Path
from urllib.parse import urlencode

from bench.comparison import dataset, go_loads
from bench.comparison.dataset import REPOSITORY, WHOLE_PULL_TAG
from bench.harness.load import LoadResult
from bench.harness.servers import RunningServer
from chaos.harness import oci
from chaos.harness.images import IMAGE_MANIFEST, digest_of

SOURCE = Path(__file__).with_suffix(".go")


def prepare(server: RunningServer) -> None:
    """Push the image, and build the load generator.

    Raises:
        ServerMissing: Go is not installed.
        SubprocessError: the build failed.
    """
    dataset.store_whole_pull_image(server)
    go_loads.build(SOURCE, server)


def pull_repeatedly(server: RunningServer, *, clients: int, seconds: float) -> LoadResult:
    """Pull the image again and again. The result counts each whole pull as one request.

    Raises:
        LoadFailed: a response had the wrong status or size.
    """
    manifest = dataset.whole_pull_manifest()
    sizes = {oci.manifest_path(REPOSITORY, digest_of(manifest)): len(manifest)}
    for blob in dataset.whole_pull_blobs():
        sizes[oci.get_blob(REPOSITORY, blob.digest).target] = blob.size_bytes

    plan = {
        "address": server.address,
        "clients": clients,
        "accept": f"{IMAGE_MANIFEST}, application/vnd.oci.image.index.v1+json, */*",
        "tagPath": oci.manifest_path(REPOSITORY, WHOLE_PULL_TAG),
        "contents": [{"path": path, "size": size_bytes} for path, size_bytes in sizes.items()],
        "token": server.token,
        "tokenForm": _token_form(*server.account) if server.account else "",
    }
    return go_loads.run(SOURCE, server, plan, seconds=seconds, size_bytes=sum(sizes.values()))


def _token_form(username: str, password: str) -> str:
    """Return the form that containerd posts to /token."""
    client = {"client_id": "containerd-client", "grant_type": "password", "service": "meridian"}
    return urlencode({**client, "scope": f"repository:{REPOSITORY}:pull", "username": username, "password": password})
