"""A cluster with TLS, authentication, disks and a bucket, together with the other servers that its features need."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

import httpx

from chaos.harness import oci
from chaos.harness.access import RBAC
from chaos.harness.cluster import REGION_NAMES, ProcessCluster, loopback_cluster
from chaos.harness.images import digest_of
from chaos.harness.node import KILL_ON_PARENT_EXIT, NodeProcess, Settings
from tests.support import waiting
from tests.support.certificates import make_certificate
from tests.support.consensus.etcd import ENGINE, running_etcd
from tests.support.distribution.origin import ALLOW_LOOPBACK, new_image
from tests.support.distribution.servers import distribution_with_tokens
from tests.support.identity.slapd import running_slapd
from tests.support.oci_client import retry_on_503, send_with_retries
from tests.support.security import remote
from tests.support.security.images import Pushable
from tests.support.storage import buckets
from tests.support.upgrade.previous_release import SETTINGS

GC_GRACE_SECONDS = 40  # Longer than all the retries of a push, and shorter than the test.
PASSPHRASE = "correct horse battery staple"
FAR_FUTURE = "2099-01-01T00:00:00Z"

Check = Callable[[], None]

# Several checks wait at once, and most polls query every member. Frequent polls would slow the cluster down.
eventually = partial(waiting.eventually, poll_seconds=0.5)


class Stage(StrEnum):
    """The points at which all features are checked, in order. Each value is a valid tag and resource name."""

    BEFORE = "before"
    OLD_LEADER = "old-leader"  # One follower is upgraded, and receives the writes.
    NEW_LEADER = "new-leader"  # That member leads, and a member of the previous release receives the writes.
    ROLLED_BACK = "rolled-back"
    HELD = "held"  # All members are upgraded, but the cluster version is not.
    RAISED = "raised"
    RESTORED = "restored"  # A new cluster, from a backup that the previous release wrote after the first stage.


class Deployment:
    """The members eu, us and ap, of which us has the bucket. The servers in `stack` run until the test ends.

    Attributes:
        writer: The member that receives writes and management requests at this stage. Pulls go to all members.
        credentials: The user name and key of an administrator's robot.
        refusals: Requests that a policy must refuse at all times, with the regions that must refuse them and a part of
            the error message.
    """

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.stack = stack
        self.stage = Stage.BEFORE
        self.credentials = ("", "")
        self.refusals: list[tuple[oci.Request, tuple[str, ...], str]] = []

        make_certificate(directory / "registry.crt", directory / "registry.key")
        self.tls = ssl.create_default_context(cafile=directory / "registry.crt")
        self.s3 = stack.enter_context(buckets.with_bucket(directory / "s3"))
        self.other_registry = stack.enter_context(distribution_with_tokens(directory / "distribution"))
        (directory / "ldap").mkdir()
        self.slapd = stack.enter_context(running_slapd(directory / "ldap"))
        self._etcd = stack.enter_context(running_etcd(directory)) if ENGINE == "etcd" else None
        self.configure_cluster("original", {})

    def configure_cluster(self, name: str, extra: Settings) -> None:
        """Replace `cluster` with one whose members are empty and have not been started."""
        settings = {
            **SETTINGS,
            **RBAC,
            **ALLOW_LOOPBACK,
            "listen.tls_certificate": str(self.directory / "registry.crt"),
            "listen.tls_key": str(self.directory / "registry.key"),
            "auth.token_seconds": 3600,
            "cluster.default_copies": 2,
            "gc.grace_seconds": GC_GRACE_SECONDS,
            "storage.backup_destinations": [str(self.directory / "scheduled")],
            **extra,
        }
        members = loopback_cluster(self.directory / name, settings=settings, relayed=(), prefix=KILL_ON_PARENT_EXIT)
        self.cluster: ProcessCluster = self.stack.enter_context(members)
        self.cluster["us"].configure(buckets.node_settings(buckets.settings(self.s3, f"{name}/")))
        if self._etcd:
            self.cluster.use_etcd(self._etcd.endpoints)
        self.nodes = list(self.cluster.nodes.values())
        self.writer = self.cluster["eu"]

    def client(self, node: NodeProcess | None = None, *, anonymous: bool = False) -> httpx.Client:
        """Return a new client of a member, by default the writer. The caller must close it."""
        url = f"https://{(node or self.writer).address}"
        credentials = None if anonymous else self.credentials
        return httpx.Client(base_url=url, auth=credentials, verify=self.tls, timeout=60, trust_env=False)

    def clients(self, *regions: str, anonymous: bool = False) -> Iterator[httpx.Client]:
        """Yield a client of each of these regions, by default of all."""
        for region in regions or REGION_NAMES:
            with self.client(self.cluster[region], anonymous=anonymous) as client:
                yield client

    def call(self, method: str, path: str, /, **fields: Any) -> Any:
        """Send a management request that must succeed, and return its response. `path` is relative to /api/v1."""
        arguments: dict[str, Any] = {"json" if method in ("POST", "PUT") else "params": fields}
        with self.client() as client:
            response = retry_on_503(lambda: client.request(method, f"/api/v1{path}", **arguments))
        assert response.is_success, response.text
        return response.json()

    def apply(self, kind: str, name: str, /, **spec: Any) -> None:
        self.call("PUT", f"/resources/{kind}/{name}", spec=spec)

    def send(self, request: oci.Request) -> httpx.Response:
        """Send a registry request that must succeed."""
        with self.client() as client:
            return send_with_retries(client, request)

    def push(self, repository: str, tag: str = "", image: Pushable | None = None) -> Pushable:
        """Push an image, by default a new one, and return it."""
        image = image or new_image()
        with self.client() as client:
            remote.push(client, repository, image, tag)
        return image

    def tags(self, repository: str) -> set[str]:
        return set(self.send(oci.list_tags(repository)).json()["tags"])

    def assert_served(self, repository: str, reference: str, image: Pushable, *regions: str) -> None:
        """Check that these regions, by default all, serve every byte of an image."""
        for client in self.clients(*regions):
            assert send_with_retries(client, oci.get_manifest(repository, reference)).content == image.manifest
            for blob in image.blobs:
                assert send_with_retries(client, oci.get_blob(repository, digest_of(blob))).content == blob

    def always_refuse(self, request: oci.Request, reason: str, *regions: str) -> None:
        self.refusals.append((request, regions or REGION_NAMES, reason))


@contextmanager
def running_deployment(directory: Path) -> Iterator[Deployment]:
    """Yield a deployment whose members have not been started. MERIDIAN_TEST_ENGINE selects their log engine."""
    with ExitStack() as stack:
        yield Deployment(directory, stack)
