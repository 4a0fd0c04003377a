"""COSE envelopes that notation-go has made, and a way to change them."""

import zipfile
from pathlib import Path
from typing import Any

import cbor2

_ARCHIVE = Path(__file__).parents[2] / "node/features/security/data/notation-cose.zip"


def real_envelope(name: str = "cose_signature") -> bytes:
    with zipfile.ZipFile(_ARCHIVE) as archive:
        return archive.read(f"{name}.sig")


def parts_of(envelope: bytes) -> dict[str, Any]:
    return dict(zip(("protected", "unprotected", "payload", "signature"), cbor2.loads(envelope[1:]), strict=True))


def with_parts(envelope: bytes, **parts: object) -> bytes:
    return cbor2.dumps(cbor2.CBORTag(18, list((parts_of(envelope) | parts).values())))
