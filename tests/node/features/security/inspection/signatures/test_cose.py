"""COSE envelopes, intact and tampered with. test_notation.py has the checks that JWS shares."""

import io
import ssl
import zipfile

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
from tests.support.security.notation import EXPIRY, NOW, SCHEME, cose_envelope, day, parts_of, with_parts

SIGNED = cose_envelope()
PARTS = parts_of(SIGNED)
PROTECTED = cbor2.loads(PARTS["protected"], semantic_decoders={1: lambda seconds, _: cbor2.CBORTag(1, seconds)})
UNPROTECTED = PARTS["unprotected"]
CHAIN = UNPROTECTED[33]
NOW_MS = int(NOW.timestamp()) * 1000


def verify(content: bytes, root: bytes) -> Verification:
    signers = TrustedSigners(notation={"n": NotationSigner(certificate=ssl.DER_cert_to_PEM_cert(root))})
    request = VerifyRequest((Evidence("application/cose", {}, content),), "", signers, NOW_MS)
    return verify_attachment(request, io.BytesIO())


def zip_file() -> bytes:
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr("__main__.py", "print()")
    return content.getvalue()


@pytest.mark.parametrize(("expiry_day", "reason"), [(1, ""), (-1, "has expired")])
def test_intact_envelopes(expiry_day: int, reason: str) -> None:
    content = cose_envelope({"crit": [SCHEME, EXPIRY], EXPIRY: day(expiry_day).isoformat()})
    result = verify(content, parts_of(content)["unprotected"][33][-1])
    assert len(result.claims) == (0 if reason else 1), result
    assert reason in "".join(result.rejected)
    assert is_document(content)


TAMPERED = {
    "payload": (SIGNED.replace(b"sha256:", b"sha512:"), "does not match"),
    "signature": (with_parts(SIGNED, signature=PARTS["signature"][::-1]), "does not match"),
    "header": (with_parts(SIGNED, protected=cbor2.dumps(PROTECTED | {"extra": 1})), "does not match"),
    "alg-as-text": (with_parts(SIGNED, protected=cbor2.dumps(PROTECTED | {1: "ES256", "alg": "ES256"})), "algorithm"),
    "other-chain": (with_parts(SIGNED, unprotected=parts_of(cose_envelope())["unprotected"]), "trusted root"),
    "unprotected-crit": (with_parts(SIGNED, unprotected=UNPROTECTED | {2: []}), "both protected and unprotected"),
    "repeated-label": (with_parts(SIGNED, protected=b"\xa2\x01\x26\x01\x26"), "uplicate"),
    "detached-payload": (with_parts(SIGNED, payload=None), "Expected `bytes`"),
    "regular-expression": (with_parts(SIGNED, unprotected=UNPROTECTED | {9: cbor2.CBORTag(35, "a")}), "tag 35"),
    "trailing-data": (SIGNED + b"\0", "after its end"),
    "untagged": (SIGNED[1:], "not a COSE_Sign1"),
    "truncated": (SIGNED[:-1], "end of stream"),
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
    assert is_document(with_parts(SIGNED))
    assert not is_document(with_parts(SIGNED, **parts))
