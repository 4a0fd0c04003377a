"""The verification of an attachment's layers. docs/reference/signature-formats.md lists the checks."""

from functools import partial
from typing import BinaryIO

import msgspec

from node.features.security.inspection.model import Claim, Evidence, Verification, VerifyRequest
from node.features.security.inspection.signatures import cosign, notation
from node.features.security.inspection.signatures.vex import printable

MAX_CLAIMS_BYTES = 700_000
MAX_REASONS = 50


def verify_attachment(request: VerifyRequest, stream: BinaryIO) -> Verification:
    """Verify each layer on its own. If the claims do not all fit in the result, the largest are rejected."""
    found = dict[Claim, int]()
    reasons = {}
    claims = []
    total_bytes = 0
    validity_errors: list[notation.OutsideValidity] = []
    for number, layer in enumerate(request.layers, 1):
        try:
            found.setdefault(_verify_layer(layer, request, validity_errors), number)
        except Exception as error:  # The parsers of certificates and bundles raise many types of exceptions.
            reasons[number] = printable(str(error) or type(error).__name__)
    for claim in sorted(found, key=lambda each: len(msgspec.json.encode(each))):
        if (total_bytes := total_bytes + len(msgspec.json.encode(claim))) <= MAX_CLAIMS_BYTES:
            claims.append(claim)
        else:
            reasons[found[claim]] = "the signed statements are too large to store"
    return Verification(
        tuple(claims),
        tuple(f"layer {n}: {reasons[n]}" for n in sorted(reasons)[:MAX_REASONS]),
        since_ms=max((error.since_ms for error in validity_errors), default=0),
        until_ms=min((error.until_ms for error in validity_errors if error.until_ms), default=0),
    )


def _verify_layer(layer: Evidence, request: VerifyRequest, validity_errors: list[notation.OutsideValidity]) -> Claim:
    """Return a layer's claim, and append the rejections that depend on the time to `validity_errors`."""
    signers = request.signers
    keyless = request.signers.keyless.items()
    accepted = {}
    reasons = []
    if layer.media_type == "application/cose":
        raise ValueError("COSE envelopes are not supported; sign with notation sign --signature-format jws")
    if layer.media_type == "application/jose+json":
        attempts = [
            (name, partial(notation.verify, layer.content, signer, request.now_ms))
            for name, signer in signers.notation.items()
        ]
    else:
        signed = cosign.read_layer(layer, request.subject)
        attempts = [(name, partial(cosign.verify_with_key, signed, each)) for name, each in signers.keys.items()]
        attempts += [(name, partial(cosign.verify_keyless, signed, layer.content, each)) for name, each in keyless]
    for name, attempt in attempts:
        try:
            accepted[name] = attempt()
        except notation.OutsideValidity as error:
            validity_errors.append(error)
            reasons.append(str(error))
        except Exception as error:
            reasons.append(str(error) or "a signature does not match its content")  # InvalidSignature has no text.
    if not accepted:
        raise ValueError("; ".join(dict.fromkeys(reasons)) or "no trusted signer uses this kind of signature")
    claim = accepted[min(accepted)]
    return msgspec.structs.replace(claim, signers=tuple(sorted(accepted)), identity=printable(claim.identity))
