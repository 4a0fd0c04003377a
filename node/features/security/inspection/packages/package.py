"""Packages and their URLs in syft's form. packageurl-python is not used, because it converts npm names to lowercase."""

import re
from collections import Counter
from collections.abc import Collection
from urllib.parse import quote, unquote

import msgspec

from consensus.state.scans.commands import MAX_PACKAGES
from node.features.security.inspection.sandbox import InspectionFailed

MAX_URL_LENGTH = 504
MAX_TOTAL_URL_BYTES = 850_000
MAX_URLS_PER_SOURCE = 250  # Each one is stored with all advisories of its source package, which can be thousands.
MAX_SENTENCES = 20
OS_TYPES = frozenset({"deb", "apk", "rpm", "alpm"})
_URL = re.compile(r"pkg:/*([A-Za-z][A-Za-z0-9.+-]*)/([^?#]+?)(?:@([^@/?#]*))?(?:\?([^#]*))?(?:#(.*))?")


class CatalogedPackage(msgspec.Struct, frozen=True, array_like=True):
    """A package, or with the type "os" an operating system. Only an OS package's `name` lacks its namespace."""

    type: str
    name: str
    version: str
    license: str = ""
    arch: str = ""
    upstream: str = ""
    epoch: str = ""
    distro: str = ""

    def url(self) -> str:
        """Return the package URL (https://github.com/package-url/purl-spec)."""
        name = re.sub(r"[-_.]+", "-", self.name).lower() if self.type == "pypi" else self.name
        name = f"{self.distro.partition('-')[0].replace('rhel', 'redhat')}/{name}".lstrip("/")
        upstream = "" if self.upstream == self.name else self.upstream
        fields = {"arch": self.arch, "distro": self.distro, "epoch": self.epoch, "upstream": upstream}
        query = "&".join(f"{key}={quote(value, safe='')}" for key, value in fields.items() if value)
        return f"pkg:{self.type}/{quote(name)}@{quote(self.version, safe='')}".rstrip("@") + (query and f"?{query}")


def parse_url(url: str, distro: str = "", upstream: str = "") -> CatalogedPackage | None:
    """Parse another tool's package URL, or return None. `distro` and `upstream` stand in for missing qualifiers."""
    if len(url) > 4 * MAX_URL_LENGTH or not (match := _URL.fullmatch(url)):
        return None
    kind = match[1].lower()
    name = unquote(match[2])
    version = unquote(match[3] or "")
    subpath = unquote(match[5] or "")
    if kind not in OS_TYPES:
        name = f"{name}/{subpath}" if subpath and kind == "golang" else name
        return CatalogedPackage(kind, name, version.lstrip("gov") if name == "stdlib" else version)
    fields = {key: unquote(value) for key, value in re.findall(r"([^&=]+)=([^&]*)", match[4] or "")}
    namespace, _, name = name.rpartition("/")
    distro = fields.get("distro") or distro or namespace
    epoch = fields.get("epoch", "")
    if namespace and "-" not in distro and distro != namespace:  # It is only a release, such as 3.18 or bookworm.
        distro = f"{namespace}-{distro}"
    version, epoch = (f"{epoch}:{version}", "") if kind == "deb" and epoch else (version, epoch)
    upstream = re.sub(r"-[^-]+-[^-]+src\.rpm$", "", fields.get("upstream", upstream))
    return CatalogedPackage(kind, name, version, "", fields.get("arch", ""), upstream, epoch, distro)


def printable(text: str) -> str:
    """Shorten untrusted text for a message, and replace its control characters."""
    return "".join(each if each.isprintable() else "?" for each in (text if len(text) <= 160 else f"...{text[-157:]}"))


def within_limits(urls: Collection[str], sentences: Collection[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the `packages` and `not_covered` of a PackageList, or raise InspectionFailed if there are too many."""
    kept = sorted(each for each in urls if len(each) <= MAX_URL_LENGTH)
    if len(kept) > MAX_PACKAGES or sum(map(len, kept)) > MAX_TOTAL_URL_BYTES:
        raise InspectionFailed(f"there are over {MAX_PACKAGES:,} packages or {MAX_TOTAL_URL_BYTES:,} bytes of URLs")
    for name, count in Counter(map(_source_of, filter(None, map(parse_url, kept)))).most_common(1):
        if count > MAX_URLS_PER_SOURCE:
            raise InspectionFailed(f"there are over {MAX_URLS_PER_SOURCE} versions or variants of {printable(name)}")
    notes = [f"Packages with URLs of more than {MAX_URL_LENGTH} characters are omitted."] * (len(kept) < len(urls))
    notes += sorted(set(sentences), key=lambda each: ("/" in each, each))  # Sentences about single files come last.
    if len(notes) > MAX_SENTENCES:
        notes[MAX_SENTENCES - 1 :] = [f"{len(notes) - MAX_SENTENCES + 1:,} more files could not be cataloged."]
    return tuple(kept), tuple(notes)


def _source_of(package: CatalogedPackage) -> str:
    """RPM packages count separately, because one source package, such as texlive, can have thousands."""
    return (package.type != "rpm" and package.upstream.partition("@")[0]) or package.name
