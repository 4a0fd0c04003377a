"""The packages of an image, from syft's report, with the facts that prevent false findings."""

from __future__ import annotations

import re
from typing import IO

import msgspec
from msgspec.structs import replace

from node.features.security.inspection.model import NO_PACKAGES, ImageRequest, PackageList
from node.features.security.inspection.packages import syft
from node.features.security.inspection.packages.package import (
    OS_TYPES,
    CatalogedPackage,
    module_stream,
    parse_url,
    printable,
    within_limits,
)

# A database in another place belongs to a nested root file system, whose distribution is unknown.
_SYSTEM_DATABASE = re.compile(
    r"/var/lib/(dpkg|pacman|rpmmanifest)/.+|(/usr)?/lib/apk/db/.+|/(var/lib|usr/share|usr/lib/sysimage)/rpm/.+"
)
_RPM_DISTRIBUTOR = re.compile(r"AlmaLinux|Amazon|CentOS|CloudLinux|Oracle America|Red Hat|Rocky|(open)?SUSE|VMware")
_DEB_DISTRIBUTOR = re.compile(r"^Debian |[@.](debian\.org|debian\.net|ubuntu\.com|canonical\.com)\b")
_UBUNTU_MAINTAINER = re.compile(r"ubuntu|canonical|launchpad|debian", re.IGNORECASE)
# An update, a rebuild or a repacked source. Ubuntu needs none, because it replaces the maintainer of all its packages.
_DEBIAN_BUILD = re.compile(r"[+~]deb\d+u\d|-[\d.]+\+b\d+$|[+~.](dfsg|ds)[\d.]*-[\d.]+$")


class _Part(msgspec.Struct, rename="camel", omit_defaults=True):
    """The base class of the parts of syft's report. They have only the fields that are used here."""


class _Location(_Part):
    path: str
    layer: str = msgspec.field(name="layerID", default="")


class _Metadata(_Part):
    maintainer: object = None
    vendor: object = None
    modularity_label: object = None
    main_module: object = None
    private: object = None


class _Artifact(_Part):
    """A package. The first of its `locations` is the file that declares it."""

    id: str
    name: str
    type: str
    purl: str
    locations: list[_Location]
    metadata_type: str = ""
    metadata: _Metadata | None = None


class _Relationship(_Part):
    parent: str
    child: str
    type: str


class _Layer(_Part):
    digest: str


class _Image(_Part):
    layers: list[_Layer] | None = None


class _Source(_Part):
    metadata: _Image


class _Distribution(_Part):
    id: str = ""
    version: str = msgspec.field(name="versionID", default="")


class _Descriptor(_Part):
    version: str


class SyftReport(_Part):
    """The output `syft-json` (https://github.com/anchore/syft/tree/main/schema/json)."""

    artifacts: list[_Artifact]
    artifact_relationships: list[_Relationship]
    source: _Source
    distro: _Distribution
    descriptor: _Descriptor


def catalog_image(request: ImageRequest, stream: IO[bytes]) -> PackageList:
    """Implement CATALOG_IMAGE."""
    output = syft.run_syft(request, stream)
    report = msgspec.json.decode(output.report, type=SyftReport)
    distro = printable(f"{report.distro.id}-{report.distro.version}".strip("-"))

    packages: dict[str, CatalogedPackage] = {}
    sentences = []
    for artifact in report.artifacts:
        package = _package(artifact, distro)
        path = artifact.locations[0].path
        if package is None:
            if artifact.type not in {"binary", "model"}:  # These have a URL only if syft knows what they are.
                sentences.append(f"The {artifact.type} package {printable(artifact.name)} has no package URL.")
        elif _is_in_os_database(artifact) and not _SYSTEM_DATABASE.fullmatch(path):
            sentences.append(f"The package database {printable(path)} is not that of the operating system.")
        else:
            packages[artifact.id] = package

    if distro and not any(package.type in OS_TYPES for package in packages.values()):
        sentences.append(f"The operating system is {distro}, but no readable database lists its packages.")
    if not packages and not sentences:
        sentences.append(NO_PACKAGES)

    packages |= _owned_packages(report, packages)
    urls, not_covered = within_limits({package.url() for package in packages.values()}, sentences)
    engine = f"syft {printable(report.descriptor.version)}"
    return PackageList(urls, not_covered, os=distro, engine=engine, sbom=_reproducible(output.sbom))


def _is_in_os_database(artifact: _Artifact) -> bool:
    """A program can also name the OS package that it came from."""
    return artifact.type in OS_TYPES and not artifact.metadata_type.startswith("elf-binary-package-note")


def _package(artifact: _Artifact, distro: str) -> CatalogedPackage | None:
    package = parse_url(artifact.purl, distro)
    if package is None:
        return None

    metadata = artifact.metadata or _Metadata()
    if package.type == "rpm":
        is_foreign = _is_other_vendor(str(metadata.vendor or ""), distro)
        module = module_stream(str(metadata.modularity_label or ""))
        return replace(package, rpmmod=module, is_of_other_vendor=is_foreign and _is_in_os_database(artifact))

    if package.type == "deb" and distro.startswith("ubuntu-") and metadata.maintainer:
        return replace(package, is_of_other_maintainer=not _UBUNTU_MAINTAINER.search(str(metadata.maintainer)))

    is_private = package.type == "npm" and metadata.private is True and _is_inside_npm_package(artifact)
    return replace(package, is_main=metadata.main_module == artifact.name, is_private=is_private)


def _is_other_vendor(vendor: str, distro: str) -> bool:
    """Return whether an RPM package names a vendor that is no distributor. Fedora Project is one only on Fedora."""
    name = distro.partition("-")[0]
    if name in {"azurelinux", "mariner"}:
        name = "microsoft"
    return bool(vendor) and not _RPM_DISTRIBUTOR.match(vendor) and name not in vendor.lower()


def _is_inside_npm_package(artifact: _Artifact) -> bool:
    """Return whether a package.json is in a subdirectory of an installed package, as that of a test fixture is."""
    _, installed, below = artifact.locations[0].path.rpartition("/node_modules/")
    name_parts = 2 if below.startswith("@") else 1
    return bool(installed) and below.count("/") > name_parts


def _owned_packages(report: SyftReport, packages: dict[str, CatalogedPackage]) -> dict[str, CatalogedPackage]:
    """Return the language packages that the distribution has installed, with `owner` set, by their artifact's id.

    A distribution fixes vulnerabilities without changing the version in a language package's metadata, so only its own
    advisories can judge such a package. Trivy's system file filter and Grype's exclusion by file ownership do the same.
    """
    artifacts = {artifact.id: artifact for artifact in report.artifacts if artifact.id in packages}
    layer_numbers = {layer.digest: number for number, layer in enumerate(report.source.metadata.layers or ())}

    owned = {}
    for relationship in report.artifact_relationships:
        parent = artifacts.get(relationship.parent)
        child = artifacts.get(relationship.child)
        if relationship.type != "ownership-by-file-overlap" or not parent or not child or child.type in OS_TYPES:
            continue

        owner = packages[parent.id]
        is_replaced = layer_numbers[child.locations[0].layer] > layer_numbers[_file_list(parent).layer]
        if is_replaced or not _is_of_distribution(parent, owner):
            continue

        source = owner.upstream.partition("@")[0]
        owned[child.id] = replace(
            packages[child.id],
            owner=f"{owner.type}/{owner.name}",
            distro=owner.distro,
            upstream="" if source == owner.name else source,
            rpmmod=owner.rpmmod,
        )
    return owned


def _file_list(artifact: _Artifact) -> _Location:
    """Return the file that lists the files of an OS package. dpkg writes it only when it installs that package."""
    checksums = (location for location in artifact.locations if location.path.endswith(".md5sums"))
    return next(checksums, artifact.locations[0])


def _is_of_distribution(artifact: _Artifact, package: CatalogedPackage) -> bool:
    """A Debian package needs a sign of its origin, because the files of a private one would not be matched at all."""
    if not _is_in_os_database(artifact) or package.is_of_other_vendor:
        return False
    if package.type != "deb":
        return True

    maintainer = str(artifact.metadata.maintainer or "") if artifact.metadata else ""
    return bool(_DEB_DISTRIBUTOR.search(maintainer) or _DEBIAN_BUILD.search(package.version))


def _reproducible(sbom: bytes) -> bytes:
    """Remove the random id and the time from a CycloneDX document, so that repositories can share its blob."""
    document = msgspec.json.decode(sbom, type=dict[str, msgspec.Raw])
    metadata = msgspec.json.decode(document["metadata"], type=dict[str, msgspec.Raw])
    document.pop("serialNumber", None)
    metadata.pop("timestamp", None)
    return msgspec.json.encode({**document, "metadata": metadata})
