"""The S3 client against the behavior of AWS and of Backblaze B2, which the real test server does not have."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest
from aiohttp import web

from node.config.buckets import S3Config
from node.features.operations.backup.archive import open_archive
from node.features.operations.backup.bucket import bucket_settings
from node.features.operations.backup.streams import BackupError
from node.storage.bucket import s3
from node.storage.bucket.identity import resolve_store_id
from replication.stores import InvalidStore, StoreError
from tests.support.deploy.tools import ROOT
from tests.support.storage.bucket_suite import CLUSTER
from tests.support.storage.buckets import connected
from tests.support.storage.cloud_imitations import Imitation, serving

pytestmark = pytest.mark.e2e

EMPTY_LISTING = "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>"
# The action that each operation needs. The KMS actions are those that botocore's model of S3 names.
ACTIONS = {
    "list_objects_v2": "s3:ListBucket",
    "list_multipart_uploads": "s3:ListBucketMultipartUploads",
    "get_bucket_versioning": "s3:GetBucketVersioning",
    "delete_objects": "s3:DeleteObject",
    "abort_multipart_upload": "s3:AbortMultipartUpload",
    **dict.fromkeys(("head_object", "get_object"), "s3:GetObject"),
    **dict.fromkeys(("put_object", "create_multipart_upload", "upload_part"), "s3:PutObject"),
    "complete_multipart_upload": "s3:PutObject",
}


def error(status: int, code: str, details: str = "") -> web.Response:
    return web.Response(status=status, text=f"<Error><Code>{code}</Code>{details}</Error>")


class BucketInIreland(Imitation):
    """Refuses requests that are signed for another region, as in https://github.com/boto/boto3/issues/3710."""

    async def respond(self, request: web.Request, body: bytes) -> web.Response:
        if "/eu-west-1/s3/" in request.headers["Authorization"]:
            return web.Response(text=EMPTY_LISTING)
        return error(400, "AuthorizationHeaderMalformed", "<Region>eu-west-1</Region>")


class Backblaze(Imitation):
    """Refuses `If-None-Match`, as in https://github.com/sathinduga/obsidian-s3-sync-and-backup/issues/78."""

    async def respond(self, request: web.Request, body: bytes) -> web.Response:
        if "If-None-Match" in request.headers:
            return error(501, "NotImplemented")
        return web.Response(text=EMPTY_LISTING) if "list-type" in request.query else error(404, "NoSuchKey")


@pytest.fixture
def credentials(tmp_path: Path) -> str:
    (tmp_path / "keys").write_text("[default]\naws_access_key_id = id\naws_secret_access_key = secret\n")
    return str(tmp_path / "keys")


def signed_region(url: str) -> str:
    return parse_qs(urlsplit(url).query)["X-Amz-Credential"][0].split("/")[2]


def test_host_of_a_presigned_url_is_resolved_for_the_region(credentials: str) -> None:
    """Without s3.endpoint, these inputs of botocore's endpoint rules select the global or the regional host."""
    inputs: dict[str, object] = {}
    config = S3Config(bucket="images", endpoint="http://127.0.0.1:1", region="eu-central-2", credentials=credentials)
    with connected(config) as client:
        events = client._client.meta.events
        events.register_last("before-endpoint-resolution.s3", lambda builtins, **_: inputs.update(builtins))
        url = client.wait(client.presign_url("key", 60))
    assert (inputs["AWS::Region"], inputs["AWS::S3::UseGlobalEndpoint"]) == ("eu-central-2", False)
    assert signed_region(url) == "eu-central-2"


@pytest.mark.parametrize("public_endpoint", ["", "http://127.0.0.1:1"])
def test_url_is_signed_for_the_region_of_the_bucket_if_the_setting_is_wrong(
    credentials: str, public_endpoint: str
) -> None:
    with serving(BucketInIreland()) as service:
        config = S3Config(
            bucket="images", endpoint=service.endpoint, public_endpoint=public_endpoint, credentials=credentials
        )
        with connected(config) as client:
            client.wait(client.now())
            url = client.wait(client.presign_url("key", 60))
    assert url.startswith(public_endpoint or service.endpoint)
    assert signed_region(url) == "eu-west-1"


async def test_refused_condition_is_named_for_blobs_and_for_backups(credentials: str, tmp_path: Path) -> None:
    with serving(Backblaze()) as service:
        config = S3Config(bucket="images", endpoint=service.endpoint, credentials=credentials)
        with connected(config) as client, pytest.raises(InvalidStore, match="If-None-Match"):
            resolve_store_id(client, tmp_path / "record", CLUSTER, "eu")

        location = f"s3://backups?endpoint={service.endpoint}&credentials={credentials}"
        with pytest.raises(StoreError, match="If-None-Match"):
            async with open_archive(location, "", create=True):
                pass


def test_backup_destination_needs_a_key_with_kms() -> None:
    with pytest.raises(BackupError, match="kms_key: expected a key with aws:kms"):
        bucket_settings("s3://backups?encryption=aws:kms")
    bucket_settings("s3://backups?encryption=aws:kms&kms_key=alias/backups")


@pytest.mark.parametrize("file", ["docs/how-to/store-blobs-in-a-bucket.md", "deploy/terraform/modules/region/iam.tf"])
def test_permissions_are_those_that_the_calls_need(file: str) -> None:
    operations = re.findall(r'self\.call\(\s*"(\w+)"', Path(s3.__file__).read_text())
    needed = {ACTIONS[operation] for operation in operations} | {"kms:GenerateDataKey", "kms:Decrypt"}
    assert set(re.findall(r'[`"]((?:s3|kms):[A-Z]\w+)[`"]', (ROOT / file).read_text())) - {"kms:ViaService"} == needed
