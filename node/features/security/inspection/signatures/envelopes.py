"""The two envelopes of Notation signatures, JWS and COSE, decoded into one form. Any exception rejects an envelope.

See signature-envelope-jws.md and signature-envelope-cose.md in https://github.com/notaryproject/specifications.

COSE needs only a CBOR library here. The key decides the algorithm, so `notation` checks the signature for both formats.
"""

from base64 import urlsafe_b64decode
from collections import defaultdict
from collections.abc import Callable
from datetime import UTC, datetime
from io import BytesIO
from typing import Any, NamedTuple

import cbor2
from msgspec import convert, json

from node.features.security.inspection.signatures.payloads import lookup

PAYLOAD_TYPE = "application/vnd.cncf.notary.payload.v1+json"
COSE_PREFIX = b"\xd2\x84"  # The CBOR tag 18, and an array of four items (RFC 9052, section 4.2).
COSE_CHAIN = 33  # The label of x5chain (RFC 9360).

_COSE_ALGORITHM = 1
_COSE_CRITICAL = 2
_COSE_CONTENT_TYPE = 3
_COSE_ALGORITHMS = {-7: "ES256", -35: "ES384", -36: "ES512", -37: "PS256", -38: "PS384", -39: "PS512"}
_EPOCH_TIME_TAG = 1
_MAX_CBOR_DEPTH = 16


class NotationEnvelope(NamedTuple):
    """A signature that has not been verified.

    Attributes:
        header: The protected header. `alg`, `crit` and `cty` have the names and values of JWS in both formats.
        certificates: The chain in DER, starting with the signing certificate.
        message: The bytes that were signed.
    """

    header: dict[Any, Any]
    unprotected: dict[Any, Any]
    payload: dict[str, Any]
    certificates: list[bytes]
    message: bytes
    signature: bytes


def read_jws(content: bytes) -> NotationEnvelope:
    """Decode an envelope in the flattened JSON serialization of JWS (RFC 7515, section 7.2.2)."""
    envelope = json.decode(content)
    parts = [lookup(envelope, key) for key in ("protected", "payload", "signature")]
    encoded_header, encoded_payload, encoded_signature = convert(parts, list[str])
    return NotationEnvelope(
        header=json.decode(_decode_base64(encoded_header), type=dict),
        unprotected=convert(lookup(envelope, "header"), dict),
        payload=json.decode(_decode_base64(encoded_payload), type=dict),
        certificates=convert(lookup(envelope, "header", "x5c"), list[bytes]),
        message=f"{encoded_header}.{encoded_payload}".encode(),
        signature=_decode_base64(encoded_signature),
    )


def read_cose(content: bytes) -> NotationEnvelope:
    """Decode a COSE_Sign1_Tagged envelope (RFC 9052, sections 4.2 and 4.4)."""
    if not content.startswith(COSE_PREFIX):
        raise ValueError("the envelope is not a COSE_Sign1 message")

    parts = _decode_cbor(content[1:])  # The array that follows the tag.
    encoded_header, unprotected, payload, signature = _convert_cbor(
        parts, tuple[bytes, dict[int | str, Any], bytes, bytes]
    )
    protected = _convert_cbor(_decode_cbor(encoded_header), dict[int | str, Any])
    if protected.keys() & unprotected.keys():
        raise ValueError("a header is both protected and unprotected")

    algorithm = _convert_cbor(protected.get(_COSE_ALGORITHM), int | str | None)
    critical = _convert_cbor(protected.get(_COSE_CRITICAL, []), list[int | str])
    jws_fields = {
        "alg": _COSE_ALGORITHMS.get(algorithm, repr(algorithm)),
        "crit": [str(label) for label in critical],
        "cty": protected.get(_COSE_CONTENT_TYPE),
    }
    return NotationEnvelope(
        header=protected | jws_fields,
        unprotected=unprotected,
        payload=json.decode(payload, type=dict),
        certificates=_convert_cbor((protected | unprotected).get(COSE_CHAIN), list[bytes]),
        message=cbor2.dumps(["Signature1", encoded_header, b"", payload]),
        signature=signature,
    )


READERS = {"application/jose+json": read_jws, "application/cose": read_cose}  # By the media type of the layer.


def _decode_base64(text: str) -> bytes:
    return urlsafe_b64decode(text + "==")  # JWS omits the padding.


def _decode_cbor(content: bytes) -> Any:
    """Decode exactly one item. By default, cbor2 would also compile regular expressions and follow references."""
    tag_decoders: dict[int, Callable[[Any, bool], Any]] = defaultdict(lambda: _refuse_tag)
    tag_decoders[_EPOCH_TIME_TAG] = lambda seconds, _: datetime.fromtimestamp(seconds, UTC)

    stream = BytesIO(content)
    item = cbor2.load(
        stream,
        semantic_decoders=tag_decoders,
        max_depth=_MAX_CBOR_DEPTH,
        allow_indefinite=False,
        allow_duplicate_keys=False,
    )
    if stream.read(1):
        raise ValueError("the envelope has data after its end")
    return item


def _refuse_tag(_value: object, _is_immutable: bool) -> None:
    raise ValueError("only times may have a CBOR tag")


def _convert_cbor(item: object, expected_type: Any) -> Any:
    """Check the type of an item. Unlike in JSON, text in base64 does not count as bytes."""
    return convert(item, expected_type, builtin_types=(bytes,))
