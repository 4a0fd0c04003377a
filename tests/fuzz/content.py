"""The fuzz targets for content that the registry inspects: layers, attachments, configurations and advisories."""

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
from node.features.security.inspection.packages import tar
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
from tests.support.security.catalog import DIGEST, catalog
from tests.support.security.cose import real_envelope
from tests.support.security.signing import SigningKey, verify_layers
from tests.support.security.unusual_layers import UNUSUAL_IMAGES

_KEY = SigningKey()
_SIGNATURES = (_KEY.tag_signature(DIGEST), _KEY.bundle_signature(DIGEST), _KEY.tag_attestation(DIGEST, "https://a", {}))
_URL = "pkg:deb/debian/a@1.0?arch=all&distro=debian-12&upstream=b&epoch=1"
_TIME = "2026-01-01T00:00:00Z"
_POM = {"META-INF/maven/a/b/pom.properties": "groupId=a\nartifactId=b\nversion=1\n"}
_PACKAGE_FILES = {
    **layers.debian_system(12, {"a": "1.0-1"}),
    **layers.python_package("a", "1.0"),
    **layers.npm_package("a", "1.0.0"),
    "var/lib/dpkg/info/a.md5sums": "0" * 32 + "  usr/bin/a\n",
    "lib/apk/db/installed": "P:a\nV:1-r0\no:b\nm:c\nF:bin\nR:a\nZ:Q1AAAAAAAAAAAA\n",
    "var/lib/rpm/rpmdb.sqlite": layers.rpm_database({1000: b"a", 1001: b"1", 1002: b"1.el9"}),
    "usr/bin/a": layers.go_binary("dep\ta/b\tv1.0.0\n"),
    "a.jar": layers.jar(_POM),
    "a.war": layers.jar({"a.jar": layers.jar(_POM)}, compression=0),
    "a.egg-info/PKG-INFO": "Name: a\nVersion: 1\nLicense: MIT\n",
}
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


def _check_layer(layer: bytes) -> None:
    with suppress(InspectionFailed):
        _check_packages(catalog(layer, max_unpacked_bytes=1 << 20))


def fuzz_layer(data: bytes) -> None:
    """Check that a layer is refused or cataloged. Checksums are corrected, so that changed headers are parsed."""
    archive = bytearray(data)
    for start in range(0, len(data), tar.BLOCK_BYTES):
        block = data[start : start + tar.BLOCK_BYTES]
        if block[257:262] == b"ustar":
            archive[start + 148 : start + 156] = b"%06o\0 " % sum(block[:148] + b" " * 8 + block[156:])
    _check_layer(bytes(archive))


def layer_seeds() -> Iterator[bytes]:
    """Yield layers with links, whiteouts, extended headers, sparse files and each kind of compression."""
    return (image.layers[-1] for image in UNUSUAL_IMAGES.values())


def fuzz_package_file(data: bytes) -> None:
    """Check that a package file is refused or cataloged. The first byte selects its path."""
    path = list(_PACKAGE_FILES)[sum(data[:1]) % len(_PACKAGE_FILES)]
    _check_layer(layers.layer({path: data[1:]}))


def package_file_seeds() -> Iterator[bytes]:
    """Yield a file of each format."""
    for number, content in enumerate(_PACKAGE_FILES.values()):
        assert isinstance(content, str | bytes)
        yield bytes([number]) + (content.encode() if isinstance(content, str) else content)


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
    yield real_envelope()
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
    for certificate in envelopes.read_cose(real_envelope()).certificates:
        yield certificate
        yield certificate.replace(b"\x13\x07Seattle", b"\x03\x07Seattle")  # A name with a bit string for a text.
    yield base64.b64decode("".join(_KEY.public_pem.splitlines()[1:-1]))
    yield from (b"CN=a", b"C=US, O=a", b"CN=a+O=b", b"2.5.4.45=#0302", rb"CN=a\,b", rb"CN=\c3\a9", b"1.2.3=a", b"")
    yield b'{"certificateAuthorities":[1],"tlogs":[1],"ctlogs":[1]}'
