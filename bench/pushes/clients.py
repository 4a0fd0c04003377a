"""Runs and times registry clients inside a region of the lab."""

from __future__ import annotations

import base64
import json
import ssl
import subprocess
import tempfile
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPSConnection
from pathlib import Path

from bench.harness import servers
from bench.harness.load import LoadFailed
from bench.pushes.images import TAG, LayoutImage, blob_path
from bench.pushes.registries import Endpoint, RegistryLab
from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.lab.namespaces import in_namespace
from consensus.system import clock

TIMEOUT_SECONDS = 120
DOCKER_UPLOADS = 5  # The default of Docker's max-concurrent-uploads.


class TimedClient:
    """The clients of one registry in one region.

    Each public method starts without a connection or a token, and returns its duration in seconds. It raises
    LoadFailed or UnexpectedStatus if the operation fails.
    """

    def __init__(self, registries: RegistryLab, region: str, endpoint: Endpoint) -> None:
        self._lab = registries.lab
        self._region = region
        self._address = endpoint.address
        self._tls = ssl.create_default_context(cafile=registries.certificate)
        self._basic = base64.b64encode(":".join(endpoint.credentials).encode()).decode()

        self._home = Path(tempfile.mkdtemp(prefix="client-", dir=registries.directory))
        auth_file = self._home / "config.json"
        auth_file.write_text(json.dumps({"auths": {endpoint.address: {"auth": self._basic}}}))
        self._environment = {
            "PATH": servers.PATH,
            "HOME": str(self._home),
            "DOCKER_CONFIG": str(self._home),
            "REGISTRY_AUTH_FILE": str(auth_file),
            "_CONTAINERS_ROOTLESS_UID": "1000",  # This keeps skopeo's cache in the home directory.
            **registries.trust,
        }

    def crane_push(self, image: LayoutImage) -> float:
        """Push an image with crane."""
        return self._run("crane", "push", str(image.layout), self._reference(image))

    def crane_tag(self, image: LayoutImage) -> float:
        """Give a pushed image a second tag, which is one write."""
        return self._run("crane", "tag", self._reference(image), "second")

    def crane_copy(self, image: LayoutImage) -> float:
        """Copy a pushed image to a new repository, for which crane mounts its blobs."""
        return self._run("crane", "copy", self._reference(image), f"{self._address}/{image.repository}-copy:{TAG}")

    def crane_pull(self, image: LayoutImage) -> float:
        """Pull an image with crane, and then check that all of its bytes have arrived."""
        with tempfile.TemporaryDirectory(dir=self._home) as layout:
            seconds = self._run("crane", "pull", "--format=oci", self._reference(image), layout)
            for content in (image.manifest, *image.blobs):
                file = blob_path(Path(layout), content)
                if not file.exists() or file.read_bytes() != content:
                    raise LoadFailed(f"the pull of {self._reference(image)} did not return {digest_of(content)}")
        return seconds

    def skopeo_copy(self, image: LayoutImage) -> float:
        """Push an image with skopeo."""
        source = f"oci:{image.layout}:{TAG}"
        return self._run("skopeo", "--insecure-policy", "copy", source, f"docker://{self._reference(image)}")

    def push_like_docker(self, image: LayoutImage) -> float:
        """Push an image with Docker's requests: five layers at a time, the config last, and a HEAD after each PUT."""
        *layers, config = image.blobs
        started = clock.monotonic()
        with closing(self._connect()) as connection, ThreadPoolExecutor(DOCKER_UPLOADS) as pool, ExitStack() as stack:
            headers = {"authorization": self._authorization(connection, image.repository)}

            def upload_share(number: int) -> None:
                own = stack.enter_context(closing(self._connect())) if number else connection
                _upload(own, headers, image.repository, layers[number::DOCKER_UPLOADS])

            list(pool.map(upload_share, range(DOCKER_UPLOADS)))
            _upload(connection, headers, image.repository, [config])
            oci.call(connection, oci.put_manifest(image.repository, TAG, image.manifest).with_headers(headers))
        return clock.monotonic() - started

    def _reference(self, image: LayoutImage) -> str:
        return f"{self._address}/{image.repository}:{TAG}"

    def _run(self, program: str, *arguments: str) -> float:
        command = [*self._lab.client_prefix(self._region), servers.program(program), *arguments]
        started = clock.monotonic()
        process = subprocess.run(
            command, env=self._environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )
        seconds = clock.monotonic() - started
        if process.returncode:
            raise LoadFailed(f"{program} {' '.join(arguments)} failed in {self._region}: {process.stderr[-2000:]}")
        return seconds

    def _connect(self) -> HTTPSConnection:
        connection = HTTPSConnection(self._address, timeout=TIMEOUT_SECONDS, context=self._tls)
        with in_namespace(self._lab.wan.endpoints[self._region].namespace):
            connection.connect()
        connection.auto_open = False  # A new connection would start outside the region.
        return connection

    def _authorization(self, connection: HTTPSConnection, repository: str) -> str:
        """Return the Authorization header for pushes, with a new token if the registry asks for one."""
        basic = f"Basic {self._basic}"
        challenge = oci.call(connection, oci.Request("GET", "/v2/", 401)).headers["www-authenticate"]
        if not challenge.startswith("Bearer"):
            return basic
        request = oci.Request("GET", f"/token?scope=repository:{repository}:pull,push", 200, {"authorization": basic})
        body = oci.read_body(oci.open_response(connection, request), request.success)
        return f"Bearer {json.loads(body)['token']}"


def _upload(connection: HTTPSConnection, headers: dict[str, str], repository: str, blobs: Sequence[bytes]) -> None:
    for content in blobs:
        digest = digest_of(content)
        head = oci.get_blob(repository, digest).as_head().with_headers(headers)
        oci.call(connection, replace(head, success=404))
        started = oci.call(connection, oci.start_upload(repository).with_headers(headers))
        patched = oci.call(connection, oci.patch_upload(started.headers["location"], content).with_headers(headers))
        oci.call(connection, oci.finish_upload(patched.headers["location"], digest).with_headers(headers))
        oci.call(connection, head)
