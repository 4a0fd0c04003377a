"""A cluster with TLS, authentication and Prometheus, for tests that break one part of a node.

Such a test shows that clients keep pulling (`pulling`), that the health checks agree with them in time
(`wait_for_healthz`), that `doctor` names the cause (`wait_for_finding`), that an alert fires (`wait_for_alert`), and
that the node recovers (`wait_for_recovery`).
"""

from __future__ import annotations

import json
import random
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial, wraps
from pathlib import Path
from typing import Any

import httpx

from chaos.harness import access, oci
from chaos.harness.cluster import ProcessCluster
from chaos.harness.images import Descriptor, digest_of, image_manifest
from chaos.harness.node import NodeProcess, Settings
from tests.support.certificates import make_certificate
from tests.support.cli import meridian
from tests.support.deploy.prometheus import Prometheus, running_prometheus
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

REGIONS = ("eu", "us", "ap")
AGREEMENT_SECONDS = 15.0  # The time within which the health checks must agree with what clients see.


class RequestFailed(Exception):
    """A login, a push or a pull got an error, or wrong bytes."""


@dataclass(frozen=True, slots=True)
class Image:
    """An image with the tag v1."""

    repository: str
    manifest: bytes
    blobs: Mapping[str, bytes]  # By digest.


@dataclass(slots=True)
class PullCounts:
    """The number of pulls that succeeded, the time of the slowest one, and the errors of the others."""

    succeeded: int = 0
    slowest_seconds: float = 0.0
    errors: list[str] = field(default_factory=list)


class MonitoredCluster:
    """The members of a cluster by name, and what a client, an operator and Prometheus see of them."""

    def __init__(self, cluster: ProcessCluster, tls: ssl.SSLContext, prometheus: Prometheus) -> None:
        self.cluster = cluster
        self.prometheus = prometheus
        self.credentials = access.create_robot(next(iter(cluster.nodes.values())), "ci", "admin")
        self._tls = tls

    def __getitem__(self, member: str) -> NodeProcess:
        return self.cluster[member]

    def connect(self, member: str) -> httpx.Client:
        """Return a new client without credentials, which the caller must close."""
        return httpx.Client(base_url=f"https://{self[member].address}", verify=self._tls, timeout=30, trust_env=False)

    @contextmanager
    def login(self, member: str, repository: str, actions: str = "pull") -> Iterator[httpx.Client]:
        """Yield a client on a new connection, with a new token. Raises RequestFailed and httpx.TransportError."""
        with self.connect(member) as client:
            scope = {"scope": f"repository:{repository}:{actions}"}
            response = client.get("/token", params=scope, auth=self.credentials)
            _require_status(response, 200)
            client.headers["authorization"] = f"Bearer {response.json()['token']}"
            yield client

    def push(self, member: str, repository: str, layer_bytes: int = 300_000) -> Image:
        """Push a new image. Raises RequestFailed and httpx.TransportError."""
        rng = random.Random(f"{member} {repository} {time.monotonic()}")
        contents = [json.dumps({"id": rng.random()}).encode(), rng.randbytes(layer_bytes)]
        blobs = {digest_of(content): content for content in contents}
        manifest = image_manifest([Descriptor(digest, len(content)) for digest, content in blobs.items()], rng).content

        with self.login(member, repository, "pull,push") as client:
            for content in contents:
                _require_status(oci.send(client, oci.post_blob(repository, content)), 201)
            _require_status(oci.send(client, oci.put_manifest(repository, "v1", manifest)), 201)
        return Image(repository, manifest, blobs)

    def pull(self, member: str, image: Image) -> None:
        """Log in, pull an image and compare its bytes. Raises RequestFailed and httpx.TransportError."""
        requests = [(oci.get_manifest(image.repository, "v1"), image.manifest)]
        requests += [(oci.get_blob(image.repository, digest), content) for digest, content in image.blobs.items()]
        with self.login(member, image.repository) as client:
            for request, expected in requests:
                response = oci.send(client, request)
                _require_status(response, 200)
                if response.content != expected:
                    raise RequestFailed(f"{request} returned wrong bytes")

    @contextmanager
    def pulling(self, member: str, *images: Image) -> Iterator[PullCounts]:
        """Pull the images in turn from a member, without retries, until the block ends."""
        counts = PullCounts()
        stopping = threading.Event()

        def keep_pulling() -> None:
            while not stopping.wait(0.2):
                image = images[(counts.succeeded + len(counts.errors)) % len(images)]
                started_at = time.monotonic()
                try:
                    self.pull(member, image)
                except (RequestFailed, httpx.TransportError) as error:
                    counts.errors.append(repr(error))
                else:
                    counts.succeeded += 1
                    counts.slowest_seconds = max(counts.slowest_seconds, time.monotonic() - started_at)

        thread = threading.Thread(target=keep_pulling)
        thread.start()
        try:
            yield counts
        finally:
            stopping.set()
            thread.join()

    def healthz(self, member: str, scope: str = "cluster") -> int:
        """Return the status of /healthz, or 0 if there is no response within three seconds."""
        try:
            with self.connect(member) as client:
                return client.get("/healthz", params={"scope": scope}, timeout=3).status_code
        except httpx.TransportError:
            return 0

    def wait_for_healthz(self, member: str, status: int, scope: str = "cluster") -> None:
        """Require that /healthz has a status within AGREEMENT_SECONDS. Call this right after the fault begins."""
        eventually(_slowly(lambda: self.healthz(member, scope) == status), AGREEMENT_SECONDS)

    def checks(self, member: str) -> dict[str, dict[str, Any]]:
        """Return a member's health checks by name."""
        return {check["name"]: check for check in self[member].admin("/status").json()["health"]}

    def doctor(self, member: str) -> list[dict[str, str]]:
        """Run `meridian doctor` on a member, and return the findings."""
        node = self[member]
        result = meridian("doctor", "--json", cwd=node.directory, MERIDIAN_CONFIG=str(node.config_file))
        assert result.stdout, result.stderr
        report = json.loads(result.stdout)
        assert result.returncode == (1 if report["errors"] else 0)
        return list(report["findings"])

    def wait_for_finding(self, run_on: str, faulty: str, check: str, cause: str) -> dict[str, str]:
        """Run `doctor` until it reports a check of the faulty member with this text, and blames no port. Return it."""
        findings: list[dict[str, str]] = []

        def find() -> dict[str, str] | None:
            findings[:] = self.doctor(run_on)
            if any(finding["check"] == "ports" for finding in findings):
                return None
            for finding in findings:
                if finding["check"] == check and faulty in finding["problem"] and cause in finding["problem"]:
                    return finding
            return None

        try:
            return dict(eventually(find))
        except AssertionError:
            raise AssertionError(f"doctor on {run_on} reported: {json.dumps(findings, indent=2)}") from None

    def wait_for_alert(self, check: str, *members: str) -> None:
        """Wait until the alert about a check fires for exactly these members, or without members, has ended."""
        eventually(_slowly(lambda: self.prometheus.failing(check) == set(members)))

    def wait_for_recovery(self, member: str) -> None:
        """Wait until no check of a member has a fault, it is back in DNS, and it accepts and serves a push."""

        def faults() -> list[dict[str, Any]]:
            return [check for check in self.checks(member).values() if check["state"] in ("degraded", "failed")]

        eventually(_slowly(lambda: self.healthz(member) == 200 and not faults()))
        self.pull(member, self.push(member, "team/recovered"))


@contextmanager
def monitored_cluster(
    directory: Path,
    *names: str,
    gateways: int = 1,
    settings: Mapping[str, Settings] | None = None,
    prepare: Callable[[ProcessCluster], None] = lambda _: None,
) -> Iterator[MonitoredCluster]:
    """Yield a running cluster, by default of REGIONS. `prepare` may change the nodes before they start.

    `settings` holds extra settings by member. The data directory of a member is `directory/NAME/data`.
    """
    members: Sequence[str] = names or REGIONS
    certificate = directory / "registry.crt"
    key = directory / "registry.key"
    make_certificate(certificate, key, days=3650)
    common = {**access.RBAC, "listen.tls_certificate": str(certificate), "listen.tls_key": str(key)}
    all_settings = {name: {**common, **(settings or {}).get(name, {})} for name in members}

    with ExitStack() as stack:
        start = partial(running_cluster, gateways=gateways, settings=all_settings, relayed=(), prepare=prepare)
        cluster = stack.enter_context(start(directory, *members))
        targets = {name: node.admin_address for name, node in cluster.nodes.items()}
        prometheus = stack.enter_context(running_prometheus(directory / "prometheus", targets))
        yield MonitoredCluster(cluster, ssl.create_default_context(cafile=certificate), prometheus)


def _require_status(response: httpx.Response, status: int) -> None:
    if response.status_code != status:
        raise RequestFailed(f"{response.request.method} {response.url.path}: {response.status_code} {response.text}")


def _slowly(condition: Callable[[], object]) -> Callable[[], object]:
    """Pause after each false result, because these conditions are too expensive for the rate of `eventually`."""

    @wraps(condition)
    def check() -> object:
        result = condition()
        if not result:
            time.sleep(0.25)
        return result

    return check
