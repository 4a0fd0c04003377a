"""The packages in an attached CycloneDX or SPDX document. Signatures around the document are not verified here."""

import base64
import re
from collections.abc import Iterator
from typing import IO, Any

import msgspec

from node.features.security.inspection.model import PackageList
from node.features.security.inspection.packages.package import CatalogedPackage, parse_url, printable, within_limits
from node.features.security.inspection.sandbox import InspectionFailed
from node.units import format_count, format_size

MAX_SBOM_BYTES = 32 * 1024**2


def read_sbom(_media_type: str, stream: IO[bytes]) -> PackageList:
    """Implement READ_SBOM. The content determines the format, because tools disagree about the media types."""
    content = stream.read(MAX_SBOM_BYTES + 1)
    if len(content) > MAX_SBOM_BYTES:
        raise InspectionFailed(f"the SBOM is larger than the limit of {format_size(MAX_SBOM_BYTES)}")

    try:
        document = _unwrap(msgspec.json.decode(content))
        if document is None:
            return PackageList(())
        found = list(_cyclonedx(document) if "bomFormat" in document else _spdx(document))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise InspectionFailed(f"the SBOM is not valid CycloneDX or SPDX JSON: {printable(str(error))}") from None

    packages = [package for package in found if package and package.type not in {"oci", "docker"}]
    sentences = [] if packages else ["The SBOM lists no package URLs."]
    if missing := found.count(None):
        sentences.append(f"The SBOM has {format_count(missing, 'package')} without a valid package URL.")

    urls, not_covered = within_limits({package.url() for package in packages}, sentences)
    distro = max((package.distro for package in packages), default="")
    return PackageList(urls, not_covered, os=printable(distro), engine="attached SBOM")


def _unwrap(document: Any) -> dict[str, Any] | None:
    """Return the SBOM inside any envelopes, or None if they hold another kind of attestation."""
    match document:
        case {"bomFormat": "CycloneDX"} | {"spdxVersion": str()}:
            return dict(document)
        case {"dsseEnvelope": inner} | {"Data": inner}:  # Old versions of cosign put the predicate in `Data`.
            return _unwrap(inner)
        case {"payloadType": str(kind), "payload": str(payload)} if re.search("in-toto|cyclonedx|spdx", kind):
            return _unwrap(msgspec.json.decode(base64.urlsafe_b64decode(payload + "==")))
        case {"predicateType": str(kind), "predicate": inner} if re.search("cyclonedx|spdx", kind):
            return _unwrap(inner)
        case {"predicateType": _} | {"payloadType": _} | {"messageSignature": _}:
            return None
        case str():
            return _unwrap(msgspec.json.decode(document))
    raise ValueError("it has neither bomFormat nor spdxVersion")


def _cyclonedx(parent: dict[str, Any], distro: str = "") -> Iterator[CatalogedPackage | None]:
    """Yield each package at any depth, or None for a library without a valid package URL."""
    components = parent.get("components") or []
    for component in components:
        if component.get("type") == "operating-system" and component.get("version"):
            distro = f"{component['name']}-{component['version']}"

    for component in components:
        properties = {field.get("name"): field.get("value") for field in component.get("properties") or ()}
        if component.get("purl") or component.get("type") in {"library", "framework"}:
            yield parse_url(component.get("purl") or "", distro, properties.get("aquasecurity:trivy:SrcName") or "")
        yield from _cyclonedx(component, distro)


def _spdx(document: dict[str, Any]) -> Iterator[CatalogedPackage | None]:
    """Yield each package, or None for a library without a valid package URL."""
    for package in document.get("packages") or ():
        references = package.get("externalRefs") or ()
        urls = (reference["referenceLocator"] for reference in references if reference.get("referenceType") == "purl")
        url = next(urls, "")
        source = re.match(r"built package from: (\S+)", package.get("sourceInfo") or "")  # As Trivy writes it.
        if url or package.get("primaryPackagePurpose", "LIBRARY") in {"LIBRARY", "FRAMEWORK"}:
            yield parse_url(url, upstream=source[1] if source else "")
