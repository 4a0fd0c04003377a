"""Packages and their URLs in syft's form. packageurl-python is not used, because it converts npm names to lowercase."""

import re
from collections import Counter
from collections.abc import Collection
from urllib.parse import quote, unquote

import msgspec

from consensus.state.commands.scans import MAX_PACKAGES
from node.features.security.inspection.sandbox import InspectionFailed

MAX_URL_LENGTH = 504
MAX_TOTAL_URL_BYTES = 850_000
MAX_URLS_PER_SOURCE = 250  # Each one is stored with all advisories of its source package, which can be thousands.
MAX_SENTENCES = 20
OS_TYPES = frozenset({"deb", "apk", "rpm", "alpm"})
_URL = re.compile(
    r"pkg:/*(?P<type>[A-Za-z][A-Za-z0-9.+-]*)/(?P<name>[^?#]+?)(?:@(?P<version>[^@/?#]*))?"
    r"(?:\?(?P<qualifiers>[^#]*))?(?:#(?P<subpath>.*))?"
)


class CatalogedPackage(msgspec.Struct, frozen=True):
    """A package. Only an OS package's `name` lacks its namespace.

    Attributes:
        rpmmod: The module of an RPM package, as NAME:STREAM.
        is_of_other_vendor: Whether it is an RPM package that does not come from the distribution.
        is_of_other_maintainer: Whether it is a package on Ubuntu that Ubuntu has not built. It may be a rebuild.
        owner: The package of the distribution that installed a language package, as TYPE/NAME. `distro`,
            `upstream` and `rpmmod` are then those of that package.
        is_main: Whether it is the main module of a Go program.
        is_private: Whether it is a private package.json inside an installed npm package, such as a test fixture.
    """

    type: str
    name: str
    version: str
    arch: str = ""
    upstream: str = ""
    epoch: str = ""
    distro: str = ""
    rpmmod: str = ""
    is_of_other_vendor: bool = False
    owner: str = ""
    is_main: bool = False
    is_private: bool = False
    is_of_other_maintainer: bool = False

    def url(self) -> str:
        """Return the package URL (https://github.com/package-url/purl-spec)."""
        name = re.sub(r"[-_.]+", "-", self.name).lower() if self.type == "pypi" else self.name
        namespace = self.distro.partition("-")[0].replace("rhel", "redhat") if self.type in OS_TYPES else ""
        path = f"{namespace}/{name}".lstrip("/")
        url = f"pkg:{self.type}/{quote(path)}"
        if self.version:
            url += f"@{quote(self.version, safe='')}"

        upstream = "" if self.upstream == self.name and not self.owner else self.upstream
        is_untagged_build = self.is_main and self.version.startswith("v0.0.0-")
        qualifiers = {
            "arch": self.arch,
            "distro": self.distro,
            "epoch": self.epoch,
            "main": "true" if is_untagged_build else "",
            "maintainer": "other" if self.is_of_other_maintainer else "",
            "owner": self.owner,
            "private": "true" if self.is_private else "",
            "rpmmod": self.rpmmod,
            "upstream": upstream,
            "vendor": "other" if self.is_of_other_vendor else "",
        }
        query = "&".join(f"{key}={quote(value, safe='')}" for key, value in qualifiers.items() if value)
        return f"{url}?{query}" if query else url


def standard_url(url: str) -> str:
    """Return one of our package URLs without the qualifiers that exist only for matching."""
    base, _, query = url.partition("?")
    qualifiers = dict(re.findall(r"([^&=]+)=([^&]*)", query))
    omitted = {"main", "maintainer", "private", "rpmmod", "vendor"}
    if "owner" in qualifiers:
        omitted |= {"owner", "distro", "upstream"}
    query = "&".join(f"{key}={value}" for key, value in qualifiers.items() if key not in omitted)
    return f"{base}?{query}" if query else base


def module_stream(modularity_label: str) -> str:
    """Return NAME:STREAM for the label NAME:STREAM:VERSION:CONTEXT of an RPM package, or "" if there is none."""
    match = re.match(r"[^:]+:[^:]+", modularity_label)
    return match[0] if match else ""


def rpm_source(file_name: str, version: str) -> str:
    """Return NAME for a source RPM's file name, or NAME@VERSION-RELEASE if the binary package has another version."""
    match = re.fullmatch(r"(.+)-([^-]+)-([^-]+)\.(?:no)?src\.rpm", file_name)
    if match is None:
        return file_name
    name, source_version, release = match.groups()
    has_same_version = version.rpartition(":")[2].startswith(f"{source_version}-")
    return name if has_same_version else f"{name}@{source_version}-{release}"


def parse_url(url: str, distro: str = "", upstream: str = "") -> CatalogedPackage | None:
    """Parse a package URL, or return None. `distro` and `upstream` stand in for missing qualifiers.

    `owner`, `private` and `vendor` are ignored, because they can suppress findings.
    """
    match = _URL.fullmatch(url) if len(url) <= 4 * MAX_URL_LENGTH else None
    if match is None:
        return None

    kind = match["type"].lower()
    name = unquote(match["name"])
    version = unquote(match["version"] or "")
    if kind not in OS_TYPES:
        if kind == "golang" and match["subpath"]:
            name += "/" + unquote(match["subpath"])
        if name == "stdlib":
            version = version.lstrip("gov")  # Tools write Go's version as go1.22 or v1.22.
        return CatalogedPackage(kind, name, version)

    qualifiers = {key: unquote(value) for key, value in re.findall(r"([^&=]+)=([^&]*)", match["qualifiers"] or "")}
    namespace, _, name = name.rpartition("/")
    distro = qualifiers.get("distro") or distro or namespace
    if namespace and "-" not in distro and distro != namespace:  # It is only a release, such as 3.18 or bookworm.
        distro = f"{namespace}-{distro}"

    epoch = qualifiers.get("epoch", "")
    if kind == "deb" and epoch:
        version = f"{epoch}:{version}"
        epoch = ""

    upstream = rpm_source(qualifiers.get("upstream", upstream), version)
    arch = qualifiers.get("arch", "")
    rpmmod = module_stream(qualifiers.get("rpmmod", ""))
    return CatalogedPackage(
        kind, name, version, arch=arch, upstream=upstream, epoch=epoch, distro=distro, rpmmod=rpmmod
    )


def printable(text: str) -> str:
    """Shorten untrusted text for a message, and replace its control characters."""
    if len(text) > 160:
        text = f"...{text[-157:]}"
    return "".join(character if character.isprintable() else "?" for character in text)


def within_limits(urls: Collection[str], sentences: Collection[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the `packages` and `not_covered` of a PackageList, or raise InspectionFailed if there are too many."""
    kept = sorted(url for url in urls if len(url) <= MAX_URL_LENGTH)
    _check_counts(kept)

    notes = []
    if len(kept) < len(urls):
        notes.append(f"Packages with URLs of more than {MAX_URL_LENGTH} characters are omitted.")
    notes += sorted(set(sentences))

    if len(notes) > MAX_SENTENCES:
        shown = notes[: MAX_SENTENCES - 1]
        notes = [*shown, f"There are {len(notes) - len(shown):,} more such parts."]
    return tuple(kept), tuple(notes)


def _check_counts(urls: list[str]) -> None:
    if len(urls) > MAX_PACKAGES or sum(map(len, urls)) > MAX_TOTAL_URL_BYTES:
        raise InspectionFailed(f"there are over {MAX_PACKAGES:,} packages or {MAX_TOTAL_URL_BYTES:,} bytes of URLs")

    urls_by_source = Counter(_source_of(package) for package in map(parse_url, urls) if package)
    for source, count in urls_by_source.most_common():
        if count > MAX_URLS_PER_SOURCE:
            raise InspectionFailed(f"there are over {MAX_URLS_PER_SOURCE} versions or variants of {printable(source)}")


def _source_of(package: CatalogedPackage) -> str:
    """RPM packages count separately, because one source package, such as texlive, can have thousands."""
    if package.type == "rpm":
        return package.name
    return package.upstream.partition("@")[0] or package.name
