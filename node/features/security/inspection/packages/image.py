"""The inventory of an image, which applies the catalogs of its layers as a container runtime applies the layers."""

import zlib
from typing import IO, Any

import msgspec
from cyclonedx.model import Property
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.model.component_evidence import ComponentEvidence, Occurrence
from cyclonedx.model.license import DisjunctiveLicense
from cyclonedx.schema.schema import SchemaVersion1Dot6

from consensus.version import RELEASE
from node.features.security.inspection.model import ImageRequest, PackageList
from node.features.security.inspection.packages.archive import parents
from node.features.security.inspection.packages.layer import LayerCatalog
from node.features.security.inspection.packages.package import OS_TYPES, CatalogedPackage, within_limits


def catalog_image(request: ImageRequest, _stream: IO[bytes]) -> PackageList:
    """Implement CATALOG_IMAGE."""
    files: dict[str, list[CatalogedPackage | str]] = {}
    engine = f"meridian {RELEASE}"
    for body in request.layers:
        layer = msgspec.msgpack.decode(zlib.decompress(body), type=LayerCatalog)
        hidden = set(layer.hidden)
        engine = f"meridian {RELEASE}, syft {layer.syft}" if layer.syft else engine
        files = {path: each for path, each in files.items() if hidden.isdisjoint((path, *parents(path)))} | layer.files
    sentences = [each for results in files.values() for each in results if isinstance(each, str)]
    packages = [(path, each) for path in sorted(files) for each in files[path] if not isinstance(each, str)]
    system = next((each for _, each in packages if each.type == "os"), None)  # /etc comes before /usr/lib.
    distro = f"{system.name}-{system.version}".rstrip("-") if system else ""
    found: dict[str, list[tuple[str, CatalogedPackage]]] = {}
    for path, each in packages:
        if each.type != "os":
            url = msgspec.structs.replace(each, distro=distro if each.type in OS_TYPES else "").url()
            found.setdefault(url, []).append((path, each))
    if system and not any(each.type in OS_TYPES for _, each in packages):
        sentences.append(f"The operating system is {distro}, but no readable database lists its packages.")
    urls, not_covered = within_limits(found, sentences or ([] if found else ["No packages were found in the image."]))
    # The library's Bom class is not used, because it adds a timestamp and a random id and takes quadratic time.
    components = [_package(url, found[url]) for url in urls]
    if system:
        components.append(_component("os", system.name, system.version, type=ComponentType.OPERATING_SYSTEM))
    metadata: dict[str, Any] = {"component": _component("image", request.digest, "", type=ComponentType.CONTAINER)}
    metadata["tools"] = {"components": [_component("tool", "meridian", RELEASE, type=ComponentType.APPLICATION)]}
    sbom = {"bomFormat": "CycloneDX", "specVersion": "1.6", "metadata": metadata, "components": components}
    return PackageList(urls, not_covered, distro, engine, msgspec.json.encode(sbom | {"version": 1}, order="sorted"))


def _package(url: str, places: list[tuple[str, CatalogedPackage]]) -> dict[str, Any]:
    package = places[0][1]
    group, _, name = package.name.rpartition("/") if package.type in {"maven", "npm"} else ("", "", package.name)
    source = zip(("SrcName", "SrcVersion"), package.upstream.split("@"), strict=False)  # Trivy ignores `upstream`.
    fields: dict[str, Any] = {
        "licenses": [DisjunctiveLicense(name=package.license)] if package.license else [],
        "properties": [Property(name=f"aquasecurity:trivy:{key}", value=value) for key, value in source if value],
        "evidence": ComponentEvidence(occurrences=[Occurrence(location=f"/{path}") for path, _ in places[:5]]),
    }
    return _component(url, name, package.version, group=group or None, **fields) | {"purl": url}


def _component(reference: str, name: str, version: str, **fields: Any) -> dict[str, Any]:
    component: Any = Component(bom_ref=reference, name=name, version=version or None, **fields)
    return msgspec.json.decode(component.as_json(view_=SchemaVersion1Dot6), type=dict)
