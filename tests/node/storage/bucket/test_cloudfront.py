"""The key for CloudFront's signed URLs. tests/e2e/node/test_s3.py verifies the signature of a real redirect."""

from pathlib import Path

import pytest

from node.config.schema import S3Config
from node.pki.ca import encode_key, generate_key
from node.storage.bucket.cloudfront import CloudFront
from replication.stores import InvalidStore


@pytest.mark.parametrize("content", [None, b"garbage", encode_key(generate_key())], ids=["missing", "garbage", "EC"])
def test_unusable_key_is_reported(tmp_path: Path, content: bytes | None) -> None:
    if content:
        (tmp_path / "key").write_bytes(content)
    with pytest.raises(InvalidStore, match=r"s3\.cloudfront_key"):
        CloudFront(S3Config(cloudfront_key=str(tmp_path / "key")))
