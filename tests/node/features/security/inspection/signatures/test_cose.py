"""COSE envelopes of notation-go, unchanged and tampered with. test_notation.py has the checks that JWS shares."""

import io
import ssl
import zipfile
from datetime import UTC, datetime

import cbor2
import pytest

from node.features.security.inspection.model import (
    Evidence,
    NotationSigner,
    TrustedSigners,
    Verification,
    VerifyRequest,
)
from node.features.security.inspection.signatures.documents import is_document
from node.features.security.inspection.signatures.verify import verify_attachment
from tests.support.security.cose import parts_of, real_envelope, with_parts

REAL = real_envelope("coseWithTimestamp")
PARTS = parts_of(REAL)
PROTECTED = cbor2.loads(PARTS["protected"], semantic_decoders={1: lambda seconds, _: cbor2.CBORTag(1, seconds)})
UNPROTECTED = PARTS["unprotected"]
CHAIN = UNPROTECTED[33]
NOW_MS = int(datetime(2025, 1, 1, tzinfo=UTC).timestamp()) * 1000


def verify(content: bytes, root: bytes) -> Verification:
    signers = TrustedSigners(notation={"n": NotationSigner(certificate=ssl.DER_cert_to_PEM_cert(root))})
    request = VerifyRequest((Evidence("application/cose", {}, content),), "", signers, NOW_MS)
    return verify_attachment(request, io.BytesIO())


def zip_file() -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr("__main__.py", "print()")
    return content.getvalue()


@pytest.mark.parametrize(("name", "reason"), [("coseWithTimestamp", ""), ("coseExpiredWithTimestamp", "has expired")])
def test_real_envelopes(name: str, reason: str) -> None:
    content = real_envelope(name)
    result = verify(content, parts_of(content)["unprotected"][33][-1])
    assert len(result.claims) == (0 if reason else 1), result
    assert reason in "".join(result.rejected)
    assert is_document(content)


TAMPERED = {
    "payload": (REAL.replace(b"sha256:", b"sha512:"), "does not match"),
    "signature": (with_parts(REAL, signature=PARTS["signature"][::-1]), "does not match"),
    "header": (with_parts(REAL, protected=cbor2.dumps(PROTECTED | {"extra": 1})), "does not match"),
    "alg-as-text": (with_parts(REAL, protected=cbor2.dumps(PROTECTED | {1: "PS256", "alg": "PS256"})), "algorithm"),
    "other-chain": (with_parts(REAL, unprotected=parts_of(real_envelope())["unprotected"]), "trusted root"),
    "unprotected-crit": (with_parts(REAL, unprotected=UNPROTECTED | {2: []}), "both protected and unprotected"),
    "repeated-label": (with_parts(REAL, protected=b"\xa2\x01\x26\x01\x26"), "uplicate"),
    "detached-payload": (with_parts(REAL, payload=None), "Expected `bytes`"),
    "regular-expression": (with_parts(REAL, unprotected=UNPROTECTED | {9: cbor2.CBORTag(35, "a")}), "tag 35"),
    "trailing-data": (REAL + b"\0", "after its end"),
    "untagged": (REAL[1:], "not a COSE_Sign1"),
    "truncated": (REAL[:-1], "end of stream"),
}


@pytest.mark.parametrize("name", TAMPERED)
def test_tampered_envelopes_are_rejected(name: str) -> None:
    content, reason = TAMPERED[name]
    result = verify(content, CHAIN[-1])
    assert not result.claims
    assert reason in result.rejected[0]


@pytest.mark.parametrize(
    "parts",
    [
        {"payload": b"#!/bin/sh\nrm -r /\n"},
        {"payload": b'{"apiVersion": "v1"}'},
        {"protected": cbor2.dumps(PROTECTED | {3: "text/plain"})},
        {"signature": bytes(513)},
        {"unprotected": {33: []}},
        {"unprotected": {33: [*CHAIN, b"\x7fELF"]}},
        {"unprotected": {33: CHAIN, "program": b"\x7fELF"}},
        {"unprotected": {33: CHAIN, "io.cncf.notary.timestampSignature": zip_file()}},
    ],
)
def test_envelope_with_other_content_is_not_a_document(parts: dict[str, object]) -> None:
    assert is_document(with_parts(REAL))
    assert not is_document(with_parts(REAL, **parts))
