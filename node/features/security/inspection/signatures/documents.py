"""The check that an attachment contains only signatures, attestations and reports, and nothing that a client can run.

Runtimes ignore media types, so this module reads only the bytes.
"""

from __future__ import annotations

import re
from typing import BinaryIO
from xml.parsers import expat

import msgspec
from cryptography import x509

from consensus.errors import InvalidManifest
from consensus.model.manifest_json import decode_document, unique_fields
from node.features.security.inspection.model import AttachmentBlobs
from node.features.security.inspection.signatures import envelopes

# The top-level fields by which each JSON format is recognized.
_JSON_FORMATS = {
    "cosign payload": {"critical"},
    "DSSE envelope": {"payloadType", "payload", "signatures"},
    "Sigstore bundle with an envelope": {"dsseEnvelope"},
    "Sigstore bundle with a message signature": {"messageSignature"},
    "JWS envelope": {"protected", "payload", "signature"},
    "in-toto statement": {"_type", "predicateType"},
    "CycloneDX": {"bomFormat"},
    "SPDX 2": {"spdxVersion"},
    "SPDX 3": {"@context", "@graph"},
    "Syft": {"artifacts", "descriptor"},
    "OpenVEX": {"@context", "statements"},
    "SARIF": {"version", "runs"},
}
_CONFIG_FIELDS = ("architecture", "os", "created", "author", "history", "rootfs", "config")
_CONTROL_CHARACTER = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f]")
_SPDX_LINES = re.compile(rb"(?:\s++|#[^\n]*+|[A-Za-z0-9]++:[ \t]*+(?:<text>.*?</text>|(?!<text>)[^\n]*+))*+", re.DOTALL)
_UTF8_BOM = b"\xef\xbb\xbf"
_MAX_COSE_BYTES = 256 * 1024
_MAX_SIGNATURE_BYTES = 512  # That of RSA with 4096 bits.
_COSE_UNPROTECTED = {envelopes.COSE_CHAIN, "io.cncf.notary.timestampSignature", "io.cncf.notary.signingAgent"}
_ZIP_MARKERS = (b"PK\x01\x02", b"PK\x05\x06")  # An entry of the central directory, and its end.


def check_documents(request: AttachmentBlobs, stream: BinaryIO) -> str:
    """Return why an attachment has content other than documents, or "". `stream` has its config and then its layers."""
    config = stream.read(request.config_bytes)
    for number, size_bytes in enumerate(request.layer_bytes, 1):
        if not is_document(stream.read(size_bytes)):
            return f"layer {number} is not a signature, an attestation or an SBOM"

    if not _is_placeholder_config(config, request.layer_digests):
        return "its config has settings or layers of its own"
    return ""


def is_document(content: bytes) -> bool:
    """Return whether all of the content is one document in a known format, and is not also a tar archive."""
    if _has_tar_header(content):
        return False
    if content.startswith(envelopes.COSE_PREFIX):
        return _is_cose_envelope(content)
    if _CONTROL_CHARACTER.search(content):
        return False

    text = content.removeprefix(_UTF8_BOM).lstrip()
    if text.startswith(b"{"):
        return _is_json_document(text)
    if text.startswith(b"<"):
        return _is_cyclonedx_xml(text)
    return b"SPDXVersion:" in text and _SPDX_LINES.fullmatch(text) is not None


def _has_tar_header(content: bytes) -> bool:
    """Text can be a tar archive too. Readers of tar differ in much, but all require the checksum of the header."""
    header = content[:512]
    declared = re.search(rb"[0-7]+", header[148:156])
    if declared is None:
        return False

    summed = header[:148] + b" " * 8 + header[156:]
    signed_sum = sum(memoryview(summed).cast("b"))
    return int(declared[0], 8) in (sum(summed), signed_sum)


def _is_json_document(content: bytes) -> bool:
    try:
        fields = decode_document(content, _decode_fields)
    except InvalidManifest:
        return False

    if "apiVersion" in fields:  # kubectl would apply it, whatever other fields it has.
        return False
    return any(required <= fields.keys() for required in _JSON_FORMATS.values())


def _is_cyclonedx_xml(content: bytes) -> bool:
    if b"<!ENTITY" in content or b"http://cyclonedx.org/schema/bom/" not in content:
        return False
    try:
        expat.ParserCreate("utf-8").Parse(content, True)
    except expat.ExpatError:
        return False
    return True


def _is_cose_envelope(content: bytes) -> bool:
    """Unlike text, CBOR can hold a zip file, which Java and Python run whatever precedes it."""
    has_zip_file = all(marker in content for marker in _ZIP_MARKERS)
    if has_zip_file or len(content) > _MAX_COSE_BYTES:
        return False
    try:
        envelope = envelopes.read_cose(content)
        certificates = [x509.load_der_x509_certificate(der) for der in envelope.certificates]
    except Exception:  # The parsers of CBOR and certificates raise many types of exceptions.
        return False

    is_notation = envelope.header["cty"] == envelopes.PAYLOAD_TYPE and "targetArtifact" in envelope.payload
    is_signed = bool(certificates) and len(envelope.signature) <= _MAX_SIGNATURE_BYTES
    return is_notation and is_signed and envelope.unprotected.keys() <= _COSE_UNPROTECTED


def _is_placeholder_config(content: bytes, layer_digests: tuple[str, ...]) -> bool:
    """Return whether a config is empty, or is an image config without settings, as cosign and BuildKit write it.

    A runtime that has already unpacked the layers in `diff_ids` does not read those of the manifest. A config could
    therefore run the files of another image, so it must name only the attachment's own layers.
    """
    try:
        fields = _only_fields(content or b"{}", _CONFIG_FIELDS)
        _only_fields(fields.get("config", b"{}"), ())
        rootfs = _only_fields(fields.get("rootfs", b"{}"), ("type", "diff_ids"))
        diff_ids = msgspec.json.decode(rootfs.get("diff_ids", b"null"), type=list[str] | None)
    except InvalidManifest, msgspec.DecodeError, ValueError, RecursionError:
        return False
    return set(diff_ids or ()).issubset(layer_digests)


def _only_fields(content: bytes, names: tuple[str, ...]) -> dict[str, bytes]:
    """Return the encoded fields of a JSON object. Raise InvalidManifest for a repeated field or an unlisted one."""
    unique_fields(content, {name: name for name in names})
    fields = _decode_fields(content)
    if fields.keys() - names:
        raise InvalidManifest("the object has an unexpected field")
    return {name: bytes(value) for name, value in fields.items()}


def _decode_fields(content: bytes) -> dict[str, msgspec.Raw]:
    return msgspec.json.decode(content, type=dict[str, msgspec.Raw])
