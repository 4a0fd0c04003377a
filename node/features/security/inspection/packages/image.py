"""The inventory of an image, which applies the catalogs of its layers as a container runtime applies the layers."""

from typing import IO, Any, NamedTuple

import msgspec
from cyclonedx.model import Property
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.model.component_evidence import ComponentEvidence, Occurrence
from cyclonedx.model.license import DisjunctiveLicense
from cyclonedx.schema.schema import SchemaVersion1Dot6

from consensus.version import RELEASE
from node.features.security.inspection.model import NO_PACKAGES, ImageRequest, PackageList
from node.features.security.inspection.packages.ownership import with_origins
from node.features.security.inspection.packages.package import CatalogedPackage, standard_url, within_limits
from node.features.security.inspection.packages.stack import LayerStack
from node.features.security.inspection.packages.syft import without_installed_lock_files

MAX_OCCURRENCES = 5  # The paths that the SBOM lists for one package.


class _Installed(NamedTuple):
    path: str
    package: CatalogedPackage


def catalog_image(request: ImageRequest, _stream: IO[bytes]) -> PackageList:
    """Implement CATALOG_IMAGE."""
    image = LayerStack(request.layers)
    sentences = image.doubts()
    files = without_installed_lock_files(image.files())
    # The files are sorted, so the os-release in /etc comes before the one in /usr/lib.
    system = next((package for file in files for package in file.packages if package.type == "os"), None)
    distro = f"{system.name}-{system.version}".rstrip("-") if system else ""

    installed = []
    for file in with_origins(files, image.file_lists, distro):
        installed += [_Installed(file.path, package) for package in file.packages if package.type != "os"]
        sentences += [result for result in file.results if isinstance(result, str)]
    if system and not any(package.is_in_os_database for _, package in installed):
        sentences.append(f"The operating system is {distro}, but no readable database lists its packages.")

    by_url = _group_by_url(installed)
    if not by_url and not sentences:
        sentences.append(NO_PACKAGES)
    urls, not_covered = within_limits(by_url, sentences)

    by_standard_url: dict[str, list[_Installed]] = {}
    for url in urls:
        by_standard_url.setdefault(standard_url(url), []).extend(by_url[url])
    components = [_package_component(url, places) for url, places in by_standard_url.items()]
    if system:
        components.append(_component("os", system.name, system.version, type=ComponentType.OPERATING_SYSTEM))
    engine = f"meridian {RELEASE}, syft {image.syft}" if image.syft else f"meridian {RELEASE}"
    return PackageList(urls, not_covered, os=distro, engine=engine, sbom=_encode_sbom(request.digest, components))


def _group_by_url(installed: list[_Installed]) -> dict[str, list[_Installed]]:
    by_url: dict[str, list[_Installed]] = {}
    for place in installed:
        by_url.setdefault(place.package.url(), []).append(place)
    return by_url


def _encode_sbom(digest: str, components: list[dict[str, Any]]) -> bytes:
    # The library's Bom class is not used, because it adds a timestamp and a random id and takes quadratic time.
    sbom = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "component": _component("image", digest, "", type=ComponentType.CONTAINER),
            "tools": {"components": [_component("tool", "meridian", RELEASE, type=ComponentType.APPLICATION)]},
        },
        "components": components,
    }
    return msgspec.json.encode(sbom, order="sorted")


def _package_component(url: str, places: list[_Installed]) -> dict[str, Any]:
    package = places[0].package
    group = ""
    name = package.name
    if package.type in {"maven", "npm"}:
        group, _, name = name.rpartition("/")

    source = zip(("SrcName", "SrcVersion"), package.upstream.split("@"), strict=False)  # Trivy ignores `upstream`.
    occurrences = [Occurrence(location=f"/{place.path}") for place in places[:MAX_OCCURRENCES]]
    component = _component(
        url,
        name,
        package.version,
        group=group or None,
        licenses=[DisjunctiveLicense(name=package.license)] if package.license else [],
        properties=[Property(name=f"aquasecurity:trivy:{key}", value=value) for key, value in source if value],
        evidence=ComponentEvidence(occurrences=occurrences),
    )
    return component | {"purl": url}


def _component(reference: str, name: str, version: str, **fields: Any) -> dict[str, Any]:
    component: Any = Component(bom_ref=reference, name=name, version=version or None, **fields)
    return msgspec.json.decode(component.as_json(view_=SchemaVersion1Dot6), type=dict)
