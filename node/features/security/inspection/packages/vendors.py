"""The rules that tell the distribution's OS packages from those of other vendors.

RPM records the vendor. dpkg and apk do not, so their rules use the maintainer and the version, as Trivy's do.
"""

import re

from msgspec.structs import replace

from node.features.security.inspection.packages.package import CatalogedPackage

_RPM_DISTRIBUTOR = re.compile(r"AlmaLinux|Amazon|CentOS|CloudLinux|Oracle America|Red Hat|Rocky|(open)?SUSE|VMware")
_DEB_VENDORS = (
    "adoptium|amazon|azul|chromium|cloudflare|containerd|couchdb|datadog|docker|elastic|f5|github|gitlab|google|grafana"
    "|hashicorp|influxdb|kong|mariadb|microsoft|mongodb|nginx|nodesource|nvidia|openrobotics|oracle|osrfoundation|sap"
    "|tailscale"
)
_VENDOR_ADDRESS = re.compile(rf"[@.]({_DEB_VENDORS})(hq|\.apache)?\.(com?|io|net|org)\b|^(GitHub|HashiCorp|Google)\b")
_VENDOR_NAME = re.compile(rf"({_DEB_VENDORS}|cudatools)\b", re.I)
_TEAM = re.compile(r"[^<]*\b(packaging|team)\b", re.I)
_COMPANY = re.compile(
    r"^[^<]*\b(corp|corporation|engineering|gmbh|inc|llc|ltd|support)\b"
    r"|(^|<)(builds?|ci|devops|noreply|ops|releases?|support)@|^(contact|info|package\w*)@",
    re.I,
)
# Such as 1.2-3+deb12u1, and unlike 1.2-1~buster.
_DEBIAN_VERSION = re.compile(r"[^-]*|.*-(\d|[.+~]|bpo|deb|ds|cross|nmu|exp|b|u)+")
_DEB_DISTRIBUTOR = re.compile(r"^Debian |[@.](debian\.org|debian\.net|ubuntu\.com|canonical\.com)\b")
_DEB_REBUILD = re.compile(r"\.gbp|ppa|sury|[+~]debian\d|[+~]local")  # By common build services.
# An update, a rebuild or a repacked source. Ubuntu needs none, because it replaces the maintainer of all its packages.
_DEBIAN_BUILD = re.compile(r"[+~]deb\d+u\d|-[\d.]+\+b\d+$|[+~.](dfsg|ds)[\d.]*-[\d.]+$")


def with_vendors(packages: list[CatalogedPackage], distro: str) -> dict[CatalogedPackage, CatalogedPackage]:
    """Map each OS package of an image to a copy that has `distro` and `vendor`."""
    has_vendors = any(_names_distributor(package, distro) for package in packages)
    return {
        package: replace(package, distro=distro, vendor=_vendor(package, distro, has_vendors)) for package in packages
    }


def _vendor(package: CatalogedPackage, distro: str, has_vendors: bool) -> str:
    """Return `CatalogedPackage.vendor`. A package of an unknown vendor may be a rebuild of the distribution's."""
    if _is_foreign(package, distro, has_vendors):
        return "other"

    if package.type == "apk" and _VENDOR_NAME.match(package.packager):
        return "unknown"
    if package.type == "deb" and _is_deb_of_unknown_vendor(package, has_vendors):
        return "unknown"
    return ""


def _is_deb_of_unknown_vendor(package: CatalogedPackage, has_vendors: bool) -> bool:
    if not package.packager:
        return has_vendors
    if _DEB_DISTRIBUTOR.search(package.packager):  # A rebuild keeps the maintainer, but gets a revision of its own.
        upstream_version, _, revision = package.version.rpartition("-")
        return bool(upstream_version and _DEB_REBUILD.search(revision))
    return _is_unlike_debian(package)


def _is_foreign(package: CatalogedPackage, distro: str, has_vendors: bool) -> bool:
    """Return whether the metadata shows that an OS package does not come from the distribution."""
    if package.type == "deb":
        return "pgdg" in package.version or _is_deb_of_vendor(package)
    if package.type != "rpm" or not distro:
        return False
    if not package.packager:  # Amazon omits the vendor from some of its packages.
        return has_vendors and ".amzn" not in package.version
    return not _names_distributor(package, distro)


def _is_deb_of_vendor(package: CatalogedPackage) -> bool:
    """Vendors' employees maintain packages in Debian too, so a person's address counts only with a foreign version."""
    if not _VENDOR_ADDRESS.search(package.packager):
        return False
    is_team = _VENDOR_NAME.match(package.packager) or _TEAM.match(package.packager)
    return bool(is_team) or _is_unlike_debian(package)


def _is_unlike_debian(package: CatalogedPackage) -> bool:
    """Companies rarely maintain packages in Debian, and its revisions have a fixed form."""
    return bool(_COMPANY.search(package.packager)) or not _DEBIAN_VERSION.fullmatch(package.version)


def _names_distributor(package: CatalogedPackage, distro: str) -> bool:
    """Return whether the packager is a distributor. EPEL's, Fedora Project, is one only on Fedora."""
    if package.type != "rpm":
        return bool(_DEB_DISTRIBUTOR.search(package.packager))

    name = distro.partition("-")[0]
    if name in {"azurelinux", "mariner"}:
        name = "microsoft"
    return bool(_RPM_DISTRIBUTOR.match(package.packager) or (name and name in package.packager.lower()))


def is_of_distribution(package: CatalogedPackage) -> bool:
    """A Debian package needs a sign of its origin, because the files of a private one would not be matched at all."""
    if package.vendor or not package.distro:
        return False
    if package.type != "deb" or not package.packager:
        return True
    return bool(_DEB_DISTRIBUTOR.search(package.packager) or _DEBIAN_BUILD.search(package.version))
