"""The package URLs by which findings, exceptions and VEX statements name packages and images."""

from __future__ import annotations

import re
from functools import lru_cache
from typing import NamedTuple
from urllib.parse import unquote

from packageurl import PackageURL

from node.features.security.inspection.model import VexStatement

_IMAGE_TYPES = ("oci", "docker")
_GO_VERSION_PREFIX = re.compile("^(?:v|go)")


class PackageName(NamedTuple):
    """The parts of a package URL. `name` is written as in its ecosystem, such as `@scope/name` or `group:artifact`."""

    type: str
    name: str
    version: str


@lru_cache(maxsize=8192)
def parse_package(url: str) -> PackageName:
    """Parse a package URL. For any other text, the type is empty and the name is that text."""
    try:
        parsed = PackageURL.from_string(url)
    except ValueError:
        return PackageName("", url, "")
    name = parsed.name
    if parsed.namespace and parsed.type not in ("deb", "rpm", "apk", "alpm"):
        separator = ":" if parsed.type == "maven" else "/"
        name = f"{parsed.namespace}{separator}{name}"
    return PackageName(parsed.type, name, parsed.version or "")


def has_version(package: PackageName, version: str) -> bool:
    """Return whether a package has a version. Tools write that of Go's library as v1.27.5, go1.27.5 or 1.27.5."""
    if package.type == "golang":
        return _GO_VERSION_PREFIX.sub("", package.version) == _GO_VERSION_PREFIX.sub("", version)
    return package.version == version


@lru_cache(maxsize=8192)
def normalize_name(name: str) -> str:
    """Return the form in which people's and scanners' spellings of a package's name are compared (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()


@lru_cache(maxsize=8192)
def source_package(url: str) -> PackageName | None:
    """Return the source package of an OS package or of a language package's owner, if the URL names one."""
    upstream = re.search(r"[?&]upstream=([^&#]+)", url)
    if upstream is None:
        return None
    name, _, version = unquote(upstream[1]).partition("@")
    package = parse_package(url)
    return PackageName(package.type, name, version or package.version)


def image_version(product: str) -> str | None:
    """Return the digest or other version of the image that a VEX product names, "" if it has none, or else None."""
    parsed = parse_package(product)
    if not parsed.type:  # It may be a digest, or a reference that ends in one.
        return product.rpartition("@")[2] or None
    return parsed.version if parsed.type in _IMAGE_TYPES else None


def names_repository(product: str, repository: str) -> bool:
    """Return whether the product of a VEX statement stands for all images of a repository, as `pkg:oci/app` does."""
    parsed = parse_package(product)
    return parsed.type in _IMAGE_TYPES and not parsed.version and f"/{repository}".endswith(f"/{parsed.name}")


def can_match(statement: VexStatement) -> bool:
    """Return whether a statement of a document can apply to any finding."""
    has_subcomponent = any(parse_package(subcomponent).type for subcomponent in statement.subcomponents)
    if statement.subcomponents and not has_subcomponent:
        return False
    return any(_can_match_product(product, clears=statement.clears) for product in statement.products)


def _can_match_product(product: str, *, clears: bool) -> bool:
    version = image_version(product)
    if version is None:
        return bool(parse_package(product).type)
    if version:
        return version.startswith(("sha256:", "sha512:"))
    return not (clears and "tag" in qualifiers_of(product))


def qualifiers_of(url: str) -> dict[str, str]:
    """Return the qualifiers of a valid package URL."""
    return PackageURL.from_string(url).to_dict()["qualifiers"] or {}
