"""The fuzz targets for content that the registry inspects: attachments, configurations and advisories."""

from __future__ import annotations

import base64
import io
import json
import ssl
import tarfile
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec.structs import replace

from node.features.security.inspection.model import NotationSigner, PackageList, VexStatement
from node.features.security.inspection.packages.sbom import read_sbom
from node.features.security.inspection.sandbox import InspectionFailed
from node.features.security.inspection.signatures import envelopes, trust
from node.features.security.inspection.signatures.documents import is_document
from node.features.security.inspection.signatures.vex import parse_vex
from node.features.security.scanning.suppression.products import parse_package
from node.registry.images import description
from tests.fuzz.json_edits import edited
from tests.support.security import layers
from tests.support.security.advisories import CVSS_VECTORS, convert_file, index_files, osv_record
from tests.support.security.catalog import DIGEST
from tests.support.security.notation import cose_envelope
from tests.support.security.signing import SigningKey, verify_layers

_KEY = SigningKey()
_SIGNATURES = (_KEY.tag_signature(DIGEST), _KEY.bundle_signature(DIGEST), _KEY.tag_attestation(DIGEST, "https://a", {}))
_COSE_ENVELOPE = cose_envelope()
_URL = "pkg:deb/debian/a@1.0?arch=all&distro=debian-12&upstream=b&epoch=1"
_TIME = "2026-01-01T00:00:00Z"
DOCUMENTS = (
    {
        "bomFormat": "CycloneDX",
        "components": [
            {"type": "operating-system", "name": "debian", "version": "12", "components": [{"purl": "pkg:npm/a@1"}]},
            {"purl": "pkg:rpm/a@1", "properties": [{"name": "aquasecurity:trivy:SrcName", "value": "b"}]},
        ],
    },
    {
        "spdxVersion": "2.3",
        "packages": [{"sourceInfo": "", "externalRefs": [{"referenceType": "purl", "referenceLocator": _URL}]}],
    },
    {
        "@context": "https://openvex.dev/ns",
        "timestamp": _TIME,
        "statements": [{"vulnerability": {"name": "A"}, "status": "fixed", "products": [{"subcomponents": [_URL]}]}],
    },
    {"config": {"Cmd": ["a"]}, "history": [{"created_by": "a"}], "layers": [{"size": 1, "mediaType": "helm"}]},
)
_RATED = {"aliases": ["CVE-2026-1"], "severity": [{"type": "CVSS_V3", "score": CVSS_VECTORS["high"]}]}
ADVISORIES = tuple(
    osv_record("A-1", ecosystem, "a", fixed="2") | _RATED
    for ecosystem in ("PyPI", "Debian:12", "Red Hat:enterprise_linux:9::baseos")
)


def _check_packages(found: PackageList) -> None:
    """Check that the node can decode the result of the scanning process, and can parse its package URLs."""
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(found), type=PackageList) == found
    for url in found.packages:
        parse_package(url)


def fuzz_signature(data: bytes) -> None:
    """Check that no change makes a signature vouch for another image, and that no document is also a tar archive."""
    evidence = [replace(signature, content=data) for signature in _SIGNATURES]
    for claim in verify_layers(*evidence, subject="sha256:" + "b" * 64, keys={"key": _KEY.public_pem}).claims:
        assert claim.subjects == (DIGEST,)
    if is_document(data):
        assert not tarfile.is_tarfile(io.BytesIO(data))


def signature_seeds() -> Iterator[bytes]:
    """Yield each format of an attachment's layers."""
    yield from (signature.content for signature in _SIGNATURES)
    yield from (json.dumps(document).encode() for document in DOCUMENTS)
    yield _COSE_ENVELOPE
    yield b'<?xml version="1.0" encoding="utf-8"?><bom xmlns="http://cyclonedx.org/schema/bom/1.5"/>'
    yield b"SPDXVersion: SPDX-2.3\n# a\nComment: <text>a\nb</text>\n"
    yield b'{"protected":"e30","payload":"e30","signature":"","header":{"x5c":[]}}'


def fuzz_document(data: bytes) -> None:
    """Check that an SBOM, a VEX document or a configuration is refused, or gives values of the declared types."""
    document = edited(DOCUMENTS, data)
    content = json.dumps(document).encode()
    with suppress(InspectionFailed):
        _check_packages(read_sbom("", io.BytesIO(content)))

    statements: tuple[VexStatement, ...] = ()
    with suppress(ValueError):
        statements = parse_vex(document)
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(statements), type=tuple[VexStatement, ...]) == statements

    config = description.JsonValue.parse(content, 1 << 20)
    msgspec.json.decode(msgspec.json.encode(description.layers_of(config, config)), type=list[description.ImageLayer])
    properties = description.properties_of("image", config)
    assert all(len(text) <= description.MAX_TEXT_CHARACTERS + 1 for text in properties.values())


def fuzz_advisory(data: bytes) -> None:
    """Check that no record keeps the other records of its feed from being converted and indexed."""
    records = [edited(ADVISORIES, data), osv_record("B-1", "npm", "b")]
    with tempfile.TemporaryDirectory() as directory:
        feed = layers.jar(
            {f"{number}.json": json.dumps(record) for number, record in enumerate(records)}, compression=0
        )
        path = Path(directory, "feed.zip")
        path.write_bytes(feed)
        summary, _ = convert_file(path)
        assert summary.skipped <= 1
        index_files(Path(directory, "index"), path)


def fuzz_signer(data: bytes) -> None:
    """Check that the keys, certificates and names of a policy's signers cause no other error than ValueError."""
    pem = ssl.DER_cert_to_PEM_cert(data)
    with suppress(ValueError):
        trust.check_public_key(pem.replace("CERTIFICATE", "PUBLIC KEY"))
    for subject in ("CN=a", data.decode(errors="replace")):
        with suppress(ValueError):
            trust.check_notation_signer(NotationSigner(certificate=pem, subject=subject))
    with suppress(ValueError):
        trust.check_trusted_root(data.decode(errors="replace"))


def signer_seeds() -> Iterator[bytes]:
    """Yield certificates and a key in DER, subjects, and the outline of a trusted root."""
    for certificate in envelopes.read_cose(_COSE_ENVELOPE).certificates:
        yield certificate
        yield certificate.replace(b"\x0c\x04Acme", b"\x03\x04Acme")  # A name with a bit string for a text.
    yield base64.b64decode("".join(_KEY.public_pem.splitlines()[1:-1]))
    yield from (b"CN=a", b"C=US, O=a", b"CN=a+O=b", b"2.5.4.45=#0302", rb"CN=a\,b", rb"CN=\c3\a9", b"1.2.3=a", b"")
    yield b'{"certificateAuthorities":[1],"tlogs":[1],"ctlogs":[1]}'
