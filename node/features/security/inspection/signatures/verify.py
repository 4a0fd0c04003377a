"""The verification of an attachment's layers. docs/reference/signature-formats.md has the main checks."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO

import msgspec

from node.features.security.inspection.model import Claim, Evidence, Verification, VerifyRequest
from node.features.security.inspection.signatures import cosign, envelopes, notation
from node.features.security.inspection.signatures.vex import printable

MAX_CLAIMS_BYTES = 700_000
MAX_REASONS = 50


def verify_attachment(request: VerifyRequest, stream: BinaryIO) -> Verification:
    """Verify each layer on its own. If the claims do not all fit in the result, the largest are rejected."""
    layer_numbers: dict[Claim, int] = {}
    reasons: dict[int, str] = {}
    validity_errors: list[notation.OutsideValidity] = []
    for number, layer in enumerate(request.layers, 1):
        try:
            claim = _verify_layer(layer, request, validity_errors)
            layer_numbers.setdefault(claim, number)
        except Exception as error:  # The parsers of certificates and bundles raise many types of exceptions.
            reasons[number] = printable(str(error) or type(error).__name__)

    claims = []
    total_bytes = 0
    for claim in sorted(layer_numbers, key=_size_bytes):
        total_bytes += _size_bytes(claim)
        if total_bytes <= MAX_CLAIMS_BYTES:
            claims.append(claim)
        else:
            reasons[layer_numbers[claim]] = "the signed statements are too large to store"

    return Verification(
        claims=tuple(claims),
        rejected=tuple(f"layer {number}: {reasons[number]}" for number in sorted(reasons)[:MAX_REASONS]),
        since_ms=max((error.since_ms for error in validity_errors), default=0),
        until_ms=min((error.until_ms for error in validity_errors if error.until_ms), default=0),
    )


def _verify_layer(layer: Evidence, request: VerifyRequest, validity_errors: list[notation.OutsideValidity]) -> Claim:
    """Return a layer's claim, and append the rejections that depend on the time to `validity_errors`."""
    accepted = {}
    reasons = []
    for signer_id, verify in _verifiers(layer, request):
        try:
            accepted[signer_id] = verify()
        except notation.OutsideValidity as error:
            validity_errors.append(error)
            reasons.append(str(error))
        except Exception as error:
            reasons.append(str(error) or "a signature does not match its content")  # InvalidSignature has no text.

    if not accepted:
        raise ValueError("; ".join(dict.fromkeys(reasons)) or "no trusted signer uses this kind of signature")

    claim = accepted[min(accepted)]
    return msgspec.structs.replace(claim, signers=tuple(sorted(accepted)), identity=printable(claim.identity))


def _verifiers(layer: Evidence, request: VerifyRequest) -> Iterator[tuple[str, Callable[[], Claim]]]:
    """Yield the id of each trusted signer that uses the layer's format, with a function that verifies the layer."""
    if read_envelope := envelopes.READERS.get(layer.media_type):
        envelope = read_envelope(layer.content)
        for signer_id, authority in request.signers.notation.items():
            yield signer_id, partial(notation.verify, envelope, authority, request.now_ms)
        return

    signed = cosign.read_layer(layer, request.subject)
    for signer_id, pem in request.signers.keys.items():
        yield signer_id, partial(cosign.verify_with_key, signed, pem)
    for signer_id, identity in request.signers.keyless.items():
        yield signer_id, partial(cosign.verify_keyless, signed, layer.content, identity)


def _size_bytes(claim: Claim) -> int:
    return len(msgspec.json.encode(claim))
