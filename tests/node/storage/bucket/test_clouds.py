"""The clients for Azure and Google Cloud against imitations. tests/deploy runs all suites against emulators."""

from __future__ import annotations

import asyncio
import ssl
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest

from consensus.system import clock
from node import network
from node.config.buckets import AzureConfig, BucketConfig, GcsConfig, S3Config
from node.config.loader import ConfigError, check
from node.config.outbound import OutboundConfig
from node.config.schema import Config
from node.features.operations.backup.bucket import BucketDestination, bucket_settings
from node.features.operations.backup.destination import PARTIAL_PREFIX
from node.features.operations.backup.streams import BackupError
from node.storage.bucket import blocking, objects
from node.storage.bucket.gcs import GcsClient
from node.storage.bucket.identity import resolve_store_id
from node.storage.bucket.multipart import MultipartUpload, PartMemoryBudget
from node.storage.bucket.services import connect
from replication.stores import InvalidStore, StoreFailed, StoreUnavailable
from tests.support.certificates import make_certificate
from tests.support.storage import cloud_imitations
from tests.support.storage.bucket_suite import CLUSTER, BucketSuite
from tests.support.storage.buckets import StoresInBucket
from tests.support.storage.cloud_imitations import AzureImitation, GcsImitation, Imitation, StoredObject, serving
from tests.support.storage.clouds import azure_settings, gcs_settings
from tests.support.storage.suite import pull, push
from tests.support.waiting import TIMEOUT_SECONDS, until


@pytest.fixture(params=[AzureImitation, GcsImitation], ids=["azure", "gcs"])
def service(request: pytest.FixtureRequest) -> Iterator[Imitation]:
    with serving(request.param()) as imitation:
        yield imitation


@pytest.fixture
def settings(service: Imitation, tmp_path: Path) -> BucketConfig:
    make_settings = azure_settings if isinstance(service, AzureImitation) else gcs_settings
    return make_settings(service.endpoint, tmp_path)


@pytest.fixture(autouse=True)
def _short_backoff_and_default_network(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(blocking, "MIN_BACKOFF_SECONDS", 0.001)
    yield
    network.configure(OutboundConfig())


class TestImitation(BucketSuite):
    async def test_empty_page_does_not_end_a_listing(self, service: Imitation, bucket: StoresInBucket) -> None:
        digest = await push(bucket.stores(), b"content")
        assert await bucket.store().is_maintainer()
        service.has_short_pages = True

        store = bucket.store()
        assert await pull(store, digest) == b"content"
        assert await store.is_maintainer()
        assert not await store.is_empty()
        await store.renew_listing()
        assert await store.unknown_objects(-60) == {}

    @pytest.mark.parametrize("ahead_seconds", [-7200, 7200])
    async def test_ages_use_the_clock_of_the_service(
        self, service: Imitation, bucket: StoresInBucket, ahead_seconds: int
    ) -> None:
        service.ahead_seconds = ahead_seconds
        digest = await push(bucket.stores(), b"content")
        assert bucket.store().older_than([digest], clock.wall_ms() / 1000) == []

        service.ahead_seconds += 3700
        assert bucket.store().older_than([digest], clock.wall_ms() / 1000) == [digest]

    async def test_soft_delete_is_reported(self, service: Imitation, bucket: StoresInBucket) -> None:
        await push(bucket.stores(), b"content")
        assert await bucket.store().retained_copies() == ""
        service.keeps_deleted_objects = True
        assert "soft delete, and keeps the bytes" in await bucket.store().retained_copies()

    @pytest.mark.parametrize("service", [GcsImitation], indirect=True)
    async def test_noncurrent_version_on_the_last_page_is_reported(
        self, service: GcsImitation, bucket: StoresInBucket
    ) -> None:
        await push(bucket.stores(), b"content")
        service.has_versioning = service.has_short_pages = True
        assert "has versioning, and keeps the bytes" in await bucket.store().retained_copies()

    async def test_probes_of_a_day_create_few_versions(
        self, service: Imitation, bucket: StoresInBucket, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        stepped = Mock(monotonic=lambda: seconds, wall_ms=lambda: seconds * 1000)
        store = bucket.store()
        monkeypatch.setattr("node.storage.bucket.store.clock", stepped)
        versions: dict[str, set[StoredObject]] = defaultdict(set)
        for seconds in (0, 3, 6, 899, 900, 903, 86_400, 86_403):  # noqa: B007 - The clock reads it.
            await store.probe_write(TIMEOUT_SECONDS)
            for name, stored in service.objects.items():
                versions[name].add(stored)
        assert [len(stored) for stored in versions.values()] == [2, 1]

    async def test_probe_repairs_its_object_after_a_failure(self, service: Imitation, bucket: StoresInBucket) -> None:
        store = bucket.store()
        await store.probe_write(TIMEOUT_SECONDS)
        for name, stored in service.objects.items():
            service.objects[name] = stored._replace(content=bytes(len(stored.content)))
        with suppress(StoreFailed):  # It passes at midnight, which has a new object.
            await store.probe_write(TIMEOUT_SECONDS)
        await store.probe_write(TIMEOUT_SECONDS)

    def test_lost_response_to_the_completion_leaves_no_copy_that_a_purge_would_miss(
        self, bucket: StoresInBucket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        client = bucket.client
        size_bytes = client.settings.part_bytes + 1
        (tmp_path / "data").write_bytes(bytes(size_bytes))
        attempt = blocking.BlockingClient._attempt

        async def twice(self: blocking.BlockingClient, operation: str, request: Callable[[], object]) -> object:
            if operation == "complete_multipart_upload":
                await attempt(self, operation, request)
            return await attempt(self, operation, request)

        monkeypatch.setattr(blocking.BlockingClient, "_attempt", twice)
        upload = MultipartUpload(client, tmp_path, PartMemoryBudget(size_bytes))
        name = client.wait(upload.finish(size_bytes))
        assert bucket.objects() == [f"bytes/{name}"]

    @pytest.mark.parametrize("service", [GcsImitation], indirect=True)
    def test_parts_that_outlived_the_completion_are_deleted_with_their_object(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        for key in ("bytes/purged", "bytes/running"):
            client.wait(client.put_part(key, key.removeprefix("bytes/"), 1, b"content"))
        client.wait(client.put("bytes/purged", b"content"))

        client.wait(objects.delete_data(client, ["purged"]))
        assert bucket.unfinished_uploads() == ["bytes/running"]

    @pytest.mark.parametrize("service", [GcsImitation], indirect=True)
    async def test_only_the_parts_of_a_crashed_backup_are_partial_files(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        upload_id = client.wait(client.begin_multipart("objects/a"))
        client.wait(client.put_part("objects/a", upload_id, 1, b"content"))
        others = ["objects/b", "parts/catalog.csv", "parts/engines/2024/0123456789abcdef"]
        for key in others:
            client.wait(client.put(key, b"content"))

        destination = BucketDestination(client)
        await destination.delete(await destination.files(PARTIAL_PREFIX))
        assert [listed.key for listed in client.wait(client.list_page("")).objects] == others

    def test_object_of_many_parts_has_them_in_order(self, bucket: StoresInBucket) -> None:
        client = bucket.client
        content = bytes(range(34))
        upload_id = client.wait(client.begin_multipart("bytes/a"))
        tags = [client.wait(client.put_part("bytes/a", upload_id, byte + 1, bytes([byte]))) for byte in content]
        client.wait(client.complete_multipart("bytes/a", upload_id, tags, replace=False))
        assert client.wait(client.read("bytes/a", 0, len(content))) == content
        assert bucket.objects() == ["bytes/a"]


@pytest.mark.e2e
@pytest.mark.parametrize("content", [None, "", "not a key", "[]", "{}"])
def test_unusable_credentials_are_reported_with_their_setting(settings: BucketConfig, content: str | None) -> None:
    file = Path(settings.credentials)
    file.unlink()
    if content is not None:
        file.write_text(content)
    with pytest.raises(InvalidStore, match=f"{settings.section}.credentials"):
        connect(settings)


def test_service_with_a_wrong_clock_is_rejected(service: Imitation, settings: BucketConfig, tmp_path: Path) -> None:
    service.ahead_seconds = 600
    with closing(connect(settings)) as client, pytest.raises(InvalidStore, match="differs from the service's clock"):
        resolve_store_id(client, tmp_path / "record", CLUSTER, "eu")


def test_requests_use_the_outbound_proxy(service: Imitation, settings: BucketConfig) -> None:
    """The imitation also serves the absolute URLs that a proxy receives. The host in them does not exist."""
    endpoint = settings.endpoint.replace(service.endpoint, "http://storage.invalid")
    network.configure(OutboundConfig(proxy=service.endpoint))
    with closing(connect(msgspec.structs.replace(settings, endpoint=endpoint))) as client:
        client.wait(client.put("key", b"content"))
    assert service.objects["key"].content == b"content"


def test_azure_workload_identity_behind_a_private_ca(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate = tmp_path / "server.crt"
    make_certificate(certificate, tmp_path / "server.key")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, tmp_path / "server.key")
    (tmp_path / "token").write_text(cloud_imitations.FEDERATED_TOKEN)

    with serving(AzureImitation(), tls) as service:
        with_key = azure_settings(service.endpoint, tmp_path)
        with closing(connect(with_key)) as client, pytest.raises(StoreUnavailable, match="CERTIFICATE_VERIFY_FAILED"):
            client.wait(client.put("key", b"content"))

        network.configure(OutboundConfig(ca_file=str(certificate)))
        monkeypatch.setenv("AZURE_AUTHORITY_HOST", service.endpoint)
        monkeypatch.setenv("AZURE_FEDERATED_TOKEN_FILE", str(tmp_path / "token"))
        monkeypatch.setenv("AZURE_TENANT_ID", "tenant")
        monkeypatch.setenv("AZURE_CLIENT_ID", "client")
        with closing(connect(msgspec.structs.replace(with_key, credentials=""))) as client:
            client.wait(client.put("key", b"content"))
            url = client.wait(client.presign_url("key", 60))

    assert service.objects["key"].content == b"content"
    query = parse_qs(urlsplit(url).query)
    assert (query["sp"], query["sr"], query["skoid"]) == (["r"], ["b"], ["abcd"])


def test_gcs_workload_identity_signs_urls_through_iam(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(GcsImitation()) as service:
        address = urlsplit(service.endpoint).netloc
        monkeypatch.delenv("GOOGLE_APPLICATION_CREDENTIALS", raising=False)
        monkeypatch.setenv("CLOUDSDK_CONFIG", str(tmp_path))
        monkeypatch.setenv("GCE_METADATA_IP", address)
        monkeypatch.setattr("google.auth.compute_engine._metadata._GCE_METADATA_HOST", address)
        monkeypatch.setattr("google.auth.iam._IAM_SIGN_ENDPOINT", service.endpoint + "/{}:signBlob")
        with closing(connect(GcsConfig(bucket=cloud_imitations.BUCKET, endpoint=service.endpoint))) as client:
            url = client.wait(client.presign_url("key", 60))
            client.wait(client.put("key", b"content"))

    assert service.objects["key"].content == b"content"
    query = parse_qs(urlsplit(url).query)
    assert query["X-Goog-Signature"] == [cloud_imitations.REMOTE_SIGNATURE.hex()]
    assert query["X-Goog-Credential"][0].startswith(cloud_imitations.SERVICE_ACCOUNT)


def test_cancelled_deletion_is_not_sent_when_its_token_arrives(tmp_path: Path) -> None:
    with (
        serving(GcsImitation()) as service,
        closing(GcsClient(gcs_settings(service.endpoint, tmp_path)).open()) as client,
    ):
        service.objects["link"] = cloud_imitations.StoredObject(b"", 0)
        service.is_paused = True

        async def cancel_during_the_token_request() -> None:
            deletion = asyncio.create_task(client.delete(["link"]))
            await until(service.received_request.is_set)
            deletion.cancel()
            await asyncio.wait([deletion])

        client.wait(cancel_during_the_token_request())
        service.is_paused = False
        client._threads.shutdown()
    assert "link" in service.objects


def test_node_has_one_bucket_and_azure_needs_an_account() -> None:
    with pytest.raises(ConfigError, match="expected at most one"):
        check(Config(s3=S3Config(bucket="blobs"), gcs=GcsConfig(bucket="blobs")))
    with pytest.raises(ConfigError, match="account and container: expected both"):
        check(Config(azure=AzureConfig(container="blobs")))


def test_azure_endpoint_cannot_have_a_signature_that_redirects_would_reveal() -> None:
    with pytest.raises(msgspec.ValidationError, match="endpoint"):
        msgspec.convert({"endpoint": "https://account.blob.core.windows.net/?sp=rwdl&sig=secret"}, AzureConfig)


@pytest.mark.parametrize(
    ("url", "message"),
    [("az://backups/a", "account=NAME"), ("gs:///a", "name of a bucket"), ("gs://backups?region=eu", "region")],
)
def test_invalid_backup_destination_is_explained(url: str, message: str) -> None:
    with pytest.raises(BackupError, match=f"invalid destination .*: .*{message}"):
        bucket_settings(url)
