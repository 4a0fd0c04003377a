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
    if len(content := stream.read(MAX_SBOM_BYTES + 1)) > MAX_SBOM_BYTES:
        raise InspectionFailed(f"the SBOM is larger than the limit of {format_size(MAX_SBOM_BYTES)}")
    try:
        if (document := _unwrap(msgspec.json.decode(content))) is None:
            return PackageList(())
        found = list(_cyclonedx(document) if "bomFormat" in document else _spdx(document))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise InspectionFailed(f"the SBOM is not valid CycloneDX or SPDX JSON: {printable(str(error))}") from None
    packages = [each for each in found if each and each.type not in {"oci", "docker"}]
    sentences = [] if packages else ["The SBOM lists no package URLs."]
    if missing := found.count(None):
        sentences.append(f"The SBOM has {format_count(missing, 'package')} without a valid package URL.")
    distro = printable(max((each.distro for each in packages), default=""))
    return PackageList(*within_limits({each.url() for each in packages}, sentences), distro, "attached SBOM")


def _unwrap(document: Any) -> dict[str, Any] | None:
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
    components = parent.get("components") or []
    for each in components:
        if each.get("type") == "operating-system" and each.get("version"):
            distro = f"{each['name']}-{each['version']}"
    for each in components:
        properties = {item.get("name"): item.get("value") for item in each.get("properties") or ()}
        if each.get("purl") or each.get("type") in {"library", "framework"}:
            yield parse_url(each.get("purl") or "", distro, properties.get("aquasecurity:trivy:SrcName") or "")
        yield from _cyclonedx(each, distro)


def _spdx(document: dict[str, Any]) -> Iterator[CatalogedPackage | None]:
    for each in document.get("packages") or ():
        references = each.get("externalRefs") or ()
        url = next((item["referenceLocator"] for item in references if item.get("referenceType") == "purl"), "")
        source = re.match(r"built package from: (\S+)", each.get("sourceInfo") or "")  # As Trivy writes it.
        if url or each.get("primaryPackagePurpose", "LIBRARY") in {"LIBRARY", "FRAMEWORK"}:
            yield parse_url(url, upstream=source[1] if source else "")
