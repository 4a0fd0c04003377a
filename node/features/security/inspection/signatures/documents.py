"""The check that an attachment contains only signatures, attestations and reports, and nothing that a client can run.

Runtimes ignore media types, so this module reads only the bytes.
"""

from __future__ import annotations

import re
from typing import BinaryIO
from xml.parsers import expat

import msgspec

from consensus.errors import InvalidManifest
from consensus.model.manifest_json import decode_document, unique_fields
from node.features.security.inspection.model import AttachmentBlobs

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
_COSE_SIGN1 = b"\xd2\x84"  # The CBOR tag 18, and an array of four items (RFC 9052, section 4.2).
_NOTATION_PAYLOAD_TYPE = b"application/vnd.cncf.notary.payload.v1+json"
_MAX_COSE_BYTES = 256 * 1024
_CBOR_BYTES = 2
_CBOR_TEXT = 3
_CBOR_ARRAY = 4
_CBOR_MAP = 5
_CBOR_TAG = 6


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
    if content.startswith(_COSE_SIGN1):
        return len(content) <= _MAX_COSE_BYTES and _NOTATION_PAYLOAD_TYPE in content and _is_one_cbor_item(content)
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


def _is_one_cbor_item(content: bytes) -> bool:
    """Return whether the content is exactly one CBOR item of definite length (RFC 8949, section 3)."""
    position = 0
    remaining_items = 1
    while remaining_items and position < len(content):
        major_type, argument = divmod(content[position], 32)
        position += 1
        if argument > 27:
            return False
        if argument >= 24:
            width = 1 << (argument - 24)
            argument = int.from_bytes(content[position : position + width])
            position += width

        if major_type in (_CBOR_BYTES, _CBOR_TEXT):
            position += argument
        nested_items = {_CBOR_ARRAY: argument, _CBOR_MAP: 2 * argument, _CBOR_TAG: 1}.get(major_type, 0)
        remaining_items += nested_items - 1
    return remaining_items == 0 and position == len(content)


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
    except (InvalidManifest, msgspec.DecodeError, ValueError, RecursionError):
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
