"""Generates images and signatures."""

from __future__ import annotations

import base64
import json
from dataclasses import dataclass
from random import Random
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from chaos.harness import images
from chaos.harness.images import build_manifest, descriptor_of, digest_of

LAYER_BYTES = 32 * 1024
WEIGHTS_BYTES = 5 * 1024**2  # A smaller layer is always copied whole.

_BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"
_IN_TOTO = b"application/vnd.in-toto+json"
_EMPTY = "application/vnd.oci.empty.v1+json"
_CONFIGS_PER_REPOSITORY = 12


@dataclass(frozen=True, slots=True)
class Image:
    """A manifest with its two blobs."""

    manifest: bytes
    config: bytes
    layer: bytes

    @property
    def digest(self) -> str:
        """The digest of the manifest."""
        return digest_of(self.manifest)


def new_image(repository: str, rng: Random, common: bytes = b"") -> Image:
    """Return an image with a unique layer, which starts with `common`.

    Configs recur, so that pushes race with their garbage collection.
    """
    variant = rng.randrange(_CONFIGS_PER_REPOSITORY)
    config = json.dumps({"os": "linux", "architecture": "amd64", "author": f"{repository} {variant}"}).encode()
    layer = common + rng.randbytes(LAYER_BYTES)
    manifest = build_manifest(descriptor_of(config, images.CONFIG), [descriptor_of(layer, images.PLAIN_LAYER)])
    return Image(manifest, config, layer)


def blobs_of(manifest: bytes) -> list[str]:
    """Return the digests of an image's blobs."""
    return [digest for _, digest in images.references(images.IMAGE_MANIFEST, manifest)]


class Signer:
    """A new key that signs as `cosign sign` does."""

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.public_key = self._key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()

    def sign(self, subject: Image, signed_digest: str) -> Image:
        """Return a referrer of `subject` with a signature of `signed_digest`. It is valid only if the two agree."""
        statement = {
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{"digest": {"sha256": signed_digest.removeprefix("sha256:")}}],
            "predicateType": "https://sigstore.dev/cosign/sign/v1",
        }
        envelope = self._envelope(json.dumps(statement).encode())
        material = {"publicKey": {"hint": base64.b64encode(bytes(32)).decode()}}
        bundle = json.dumps({"mediaType": _BUNDLE, "verificationMaterial": material, "dsseEnvelope": envelope}).encode()
        manifest = build_manifest(
            descriptor_of(b"{}", _EMPTY),
            [descriptor_of(bundle, _BUNDLE)],
            artifactType=_BUNDLE,
            subject=descriptor_of(subject.manifest, images.IMAGE_MANIFEST),
        )
        return Image(manifest, b"{}", bundle)

    def _envelope(self, payload: bytes) -> dict[str, Any]:
        message = b"DSSEv1 %d %b %d %b" % (len(_IN_TOTO), _IN_TOTO, len(payload), payload)
        signature = self._key.sign(message, ec.ECDSA(hashes.SHA256()))
        return {
            "payload": base64.b64encode(payload).decode(),
            "payloadType": _IN_TOTO.decode(),
            "signatures": [{"sig": base64.b64encode(signature).decode()}],
        }
