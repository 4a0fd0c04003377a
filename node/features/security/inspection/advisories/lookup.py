"""The names under which advisories list a package, from its URL."""

import re
from functools import lru_cache
from typing import Any, NamedTuple

from packageurl import PackageURL

from node.features.security.inspection.advisories.parts import COMMUNITY, ECOSYSTEMS, OsvEcosystem, apk_architecture

THIRD_PARTY = "no feed describes third-party software"  # The start of the reasons that no feed could remove.
_OTHER_VENDORS = f"{THIRD_PARTY} that other vendors have packaged for"

# A container runs on the kernel of its host, so the kernel's flaws are not in these. gpg-pubkey is a key, not software.
# An apk package whose name starts with a dot, such as .python-rundeps, only lists dependencies.
_WITHOUT_CODE = {
    "deb": re.compile(r"linux-libc-dev(-.+-cross)?|linux(-.+)?-headers(-.+)?|linux-(kbuild|compiler-gcc)-.+"),
    "rpm": re.compile(r"kernel(-.+)?-(headers|devel|devel-matched)|gpg-pubkey"),
    "apk": re.compile(r"linux-headers|linux-(lts|virt)-dev|\..+"),
}
# The versions of builds that a distribution publishes outside the repositories that its advisories describe.
_OTHER_REPOSITORIES = {
    "debian": (re.compile(r"~bpo\d"), "its backports"),
    "ubuntu": (re.compile(r"~bpo\d|(?i:[.+]fips)"), "its backports and FIPS builds"),
    "rhel": (re.compile(r"\.el\d+(_\d+)?[a-z]{2}|\.rhaos\d|\.jbcs\."), "products such as OpenShift"),
}
# How other vendors mark their Debian packages: 16.4-1.pgdg120+1, 1.27.2-1~bookworm, 27.3.1-1~ubuntu.24.04~noble.
_VENDOR_DEB_VERSION = re.compile(
    r"pgdg|nodesource|[~+]ppa|\+maria~|sury\.org|\+0~\d{8}\.\d+\+debian|~(debian|ubuntu)\.\d|-\d+debian\d+$"
    r"|~(buster|bullseye|bookworm|trixie|forky|bionic|focal|jammy|noble|resolute)$"
)
# The flaw is in MiniZip, which is part of zlib's source but not of these (https://github.com/anchore/grype/issues/2412).
_ZLIB_LIBRARIES = ("zlib1g", "lib32z1", "lib64z1", "libn32z1", "libx32z1")
_ABSENT_CVES = {("deb", name + suffix): ("CVE-2023-45853",) for name in _ZLIB_LIBRARIES for suffix in ("", "-dev")}
# What build tools write if they know no version: 0.0.0, 0.0.0-development, Go's zero time, or a Maven property.
_PLACEHOLDER = re.compile(r"v?0\.0\.0([.+-]?[A-Za-z].*|\+.*|-0|-00010101000000-0+)?|.*\$\{.*")


class NameAndVersion(NamedTuple):
    """A name that advisories may use. `is_source` marks the source package, if its name is not the package's."""

    name: str
    version: str
    is_source: bool = False


class Lookup(NamedTuple):
    """How to find the advisories of a package.

    Attributes:
        label: The ecosystem with its release, such as PyPI or Debian:12.
        names: The names to look up, the most exact one first. It is empty if no advisory can apply.
        release: The full version of the distribution.
        module: The module and stream of an RPM package, if they are known.
        has_placeholder_version: Whether the version names no release.
        absent_cves: The CVEs of the source package whose code is not in this package.
        architecture: The architecture of an apk package, or "" if the records of all architectures apply.
        foreign_origin: The reason why the advisories of the release may miss vulnerabilities of this build, or "".
    """

    label: str
    ecosystem: OsvEcosystem
    names: list[NameAndVersion]
    release: str = ""
    module: str = ""
    has_placeholder_version: bool = False
    absent_cves: tuple[str, ...] = ()
    architecture: str = ""
    foreign_origin: str = ""

    @property
    def labels(self) -> list[str]:
        """The labels of all records that apply. A record that names no release applies to each."""
        return list(dict.fromkeys([*needed_feeds(self.label), self.label.partition(":")[0]]))


def needed_feeds(label: str) -> list[str]:
    """Return the labels that the feeds must have to cover all packages of an ecosystem, such as Alpine:3.20."""
    return [label, label + COMMUNITY] if label.startswith("Alpine:") else [label]


def identify(purl: Any) -> Lookup:
    """Return how advisories name a package. Raise LookupError, with the reason, if none can describe it."""
    if purl.type == "generic":
        raise LookupError(f"{THIRD_PARTY} that was installed without a package manager")

    labels = [label for label, ecosystem in ECOSYSTEMS.items() if ecosystem.purl_type == purl.type]
    if not labels:
        raise LookupError(f"packages of type {purl.type} are not supported")

    ecosystem = ECOSYSTEMS[labels[0]]
    if not ecosystem.distro:
        if purl.qualifiers.get("private") == "true":  # A published package of this name is another one.
            return Lookup(labels[0], ecosystem, [])
        name = _library_name(purl, labels[0])
        return Lookup(labels[0], ecosystem, [name], has_placeholder_version=_has_placeholder_version(purl))

    distribution = _distribution(purl.type, purl.qualifiers.get("distro", ""))
    if _WITHOUT_CODE[purl.type].fullmatch(purl.name):
        return distribution

    if purl.qualifiers.get("vendor") == "other":
        raise LookupError(f"{_OTHER_VENDORS} {distribution.label}")
    return distribution._replace(
        names=_os_package_names(purl, distribution.ecosystem),
        module=purl.qualifiers.get("rpmmod", ""),
        absent_cves=_ABSENT_CVES.get((purl.type, purl.name), ()),
        architecture=apk_architecture(purl.qualifiers.get("arch", "")),
        foreign_origin=_foreign_origin(purl, distribution),
    )


def _foreign_origin(purl: Any, distribution: Lookup) -> str:
    version = purl.version or ""
    has_version_of_vendor = purl.type == "deb" and _VENDOR_DEB_VERSION.search(version)
    if has_version_of_vendor or purl.qualifiers.get("maintainer") == "other":
        return f"{_OTHER_VENDORS} {distribution.label}"

    pattern, repositories = _OTHER_REPOSITORIES.get(distribution.ecosystem.distro, (None, ""))
    if pattern and pattern.search(version):
        return f"the advisories for {distribution.label} do not describe {repositories}"
    return ""


def identify_owner(purl: Any) -> Lookup | None:
    """Return the system package that installed a language package, without a version, if its release is supported."""
    purl_type, _, name = purl.qualifiers.get("owner", "").partition("/")
    try:
        distribution = _distribution(purl_type, purl.qualifiers.get("distro", ""))
    except LookupError:
        return None

    by_kind = {"binary": name, "source": purl.qualifiers.get("upstream", name)}
    names = [NameAndVersion(by_kind[kind], "") for kind in distribution.ecosystem.names]
    return distribution._replace(names=names, module=purl.qualifiers.get("rpmmod", ""))


@lru_cache(maxsize=8192)
def ecosystem_of(purl: str) -> str:
    """Return the ecosystem of a package, such as PyPI or Debian:12, or "" if it is not supported."""
    distro = re.search("[?&](distro=[^&#]*)", purl)
    return _ecosystem_of(purl.partition("/")[0], distro[1] if distro else "")


@lru_cache(maxsize=1024)
def _ecosystem_of(scheme_and_type: str, qualifier: str) -> str:
    try:
        return identify(PackageURL.from_string(f"{scheme_and_type}/any/any@1?{qualifier}")).label
    except LookupError, ValueError:
        return ""


def _distribution(purl_type: str, qualifier: str) -> Lookup:
    distro, _, release = qualifier.lower().replace("redhat-", "rhel-").partition("-")
    for label, ecosystem in ECOSYSTEMS.items():
        if not distro or (ecosystem.purl_type, ecosystem.distro) != (purl_type, distro):
            continue
        if not ecosystem.release_parts:
            return Lookup(label, ecosystem, [])
        if re.fullmatch(r"[0-9.]+", release):  # Debian sid has no number, and Alpine edge has one like 3.21.0_alpha1.
            series = ".".join(release.split(".")[: ecosystem.release_parts])
            return Lookup(f"{label}:{series}", ecosystem, [], release)
    raise LookupError(f"the distribution {qualifier or 'of the package'} is unknown or not supported")


def _has_placeholder_version(purl: Any) -> bool:
    """A dependency with a version like v0.0.0-20200101000000-abc predates all tags, but a main module need not."""
    version = purl.version or ""
    is_untagged_build = purl.qualifiers.get("main") == "true" and version.startswith("v0.0.0-")
    return is_untagged_build or bool(_PLACEHOLDER.fullmatch(version))


def _library_name(purl: Any, ecosystem: str) -> NameAndVersion:
    path = [purl.namespace, purl.name]
    if ecosystem == "Go":
        path.append(purl.subpath)  # syft splits long module paths.
    separator = ":" if ecosystem == "Maven" else "/"
    return NameAndVersion(separator.join(filter(None, path)), purl.version or "")


def _os_package_names(purl: Any, ecosystem: OsvEcosystem) -> list[NameAndVersion]:
    """Return the binary package, its source package or both, depending on which the distribution's advisories name."""
    binary = NameAndVersion(purl.name, purl.version or "")

    upstream = purl.qualifiers.get("upstream", purl.name)[:512]
    upstream = re.sub(r"-([^-]+-[^-]+)\.src\.rpm$", r"@\1", upstream)  # bash-5.1-6.src.rpm becomes bash@5.1-6.
    source_name, _, source_version = upstream.partition("@")
    source = NameAndVersion(source_name, source_version or binary.version, is_source=source_name != binary.name)

    has_epoch = binary.version and "epoch" in purl.qualifiers
    names = []
    for kind in ecosystem.names:
        package = binary if kind == "binary" else source
        if has_epoch and ":" not in package.version:
            package = package._replace(version=f"{purl.qualifiers['epoch']}:{package.version}")
        if package not in names:
            names.append(package)
    return names
