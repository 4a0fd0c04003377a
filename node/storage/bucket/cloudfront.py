"""Signed URLs for a CloudFront distribution in front of the bucket.

S3's own presigned URLs do not work through CloudFront, because their signature covers the host name.
"""

from __future__ import annotations

from datetime import UTC, datetime
from urllib.parse import quote

from botocore.signers import CloudFrontSigner
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from consensus.system import clock
from consensus.system.text import read_pem
from node.config.schema import S3Config
from replication.stores import InvalidStore

MAX_OBJECT_BYTES = 50 * 10**9  # With caching turned on, CloudFront refuses a request for the whole of a larger object.


class CloudFront:
    """A signer of URLs with a canned policy. The constructor raises InvalidStore if `s3.cloudfront_key` is unusable."""

    def __init__(self, settings: S3Config) -> None:
        try:
            key = load_pem_private_key(read_pem(settings.cloudfront_key).encode(), None)
        except (OSError, ValueError, TypeError, UnsupportedAlgorithm) as error:
            raise InvalidStore(f"cannot load s3.cloudfront_key {settings.cloudfront_key}: {error}") from error
        if not isinstance(key, rsa.RSAPrivateKey):
            raise InvalidStore(f"s3.cloudfront_key {settings.cloudfront_key} is not an RSA key")
        self._endpoint = settings.public_endpoint.rstrip("/")
        self._signer = CloudFrontSigner(
            settings.cloudfront_key_id,
            lambda policy: key.sign(policy, padding.PKCS1v15(), hashes.SHA1()),  # noqa: S303 - CloudFront requires it.
        )

    def sign_url(self, key: str, seconds: int) -> str:
        """Return a URL that allows reading the object `key` for `seconds`."""
        expires = datetime.fromtimestamp(clock.wall_ms() // 1000 + seconds, UTC)
        return str(self._signer.generate_presigned_url(f"{self._endpoint}/{quote(key)}", date_less_than=expires))
