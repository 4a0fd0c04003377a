"""The supported ecosystems and the format of feeds.

A part is a gzip file with one JSON array per line. Parts are stored, so fields are only ever appended.
"""

import gzip
import re
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct, json

from node.features.security.inspection.model import MAX_PART_BYTES, SEVERITIES
from node.features.security.inspection.sandbox import InspectionFailed

MAX_PARTS = 400
MAX_UNPACKED_PART_BYTES = 16 * 1024**2
NO_SCORE = -1
ID = re.compile(r"\A[A-Za-z0-9][A-Za-z0-9_.:-]{0,99}\Z")
CVE = re.compile(r"\ACVE-[0-9]{4}-[0-9]{1,19}\Z")
# Corrupt gzip, zip and JSON data raise these. msgspec's errors are ValueErrors, and RecursionError is a RuntimeError.
DECODING_ERRORS = (ValueError, OSError, EOFError, RuntimeError, zlib.error)


class OsvEcosystem(NamedTuple):
    """The relation between an OSV ecosystem and package URLs.

    Attributes:
        scheme: The order of its versions, for `ranges.parse_version`.
        distro: For a distribution, its ID in /etc/os-release.
        release_parts: The number of components of the distribution's version that identify a release.
        names: Whether a distribution's advisories name binary packages, source packages or both.
        lists_unfixed: Whether a distribution's records also list the vulnerabilities that have no fix.
        is_per_component: Whether a record is about one vulnerability in one component of one architecture's build.
    """

    purl_type: str
    scheme: str
    distro: str = ""
    release_parts: int = 0
    names: tuple[str, ...] = ("source",)
    lists_unfixed: bool = False
    is_per_component: bool = False


ECOSYSTEMS = {
    "PyPI": OsvEcosystem("pypi", "Pypi"),
    "npm": OsvEcosystem("npm", "Semver"),
    "Go": OsvEcosystem("golang", "Golang"),
    "Maven": OsvEcosystem("maven", "Maven"),
    "RubyGems": OsvEcosystem("gem", "Rubygems"),
    "crates.io": OsvEcosystem("cargo", "Semver"),
    "NuGet": OsvEcosystem("nuget", "Nuget"),
    "Packagist": OsvEcosystem("composer", "Composer"),
    "Debian": OsvEcosystem("deb", "Debian", "debian", 1, lists_unfixed=True),
    "Ubuntu": OsvEcosystem("deb", "Debian", "ubuntu", 2, lists_unfixed=True),
    "Alpine": OsvEcosystem("apk", "Gentoo", "alpine", 2),
    "Wolfi": OsvEcosystem("apk", "Gentoo", "wolfi", 0, ("binary", "source"), is_per_component=True),
    "Chainguard": OsvEcosystem("apk", "Gentoo", "chainguard", 0, ("binary", "source"), is_per_component=True),
    "AlmaLinux": OsvEcosystem("rpm", "Rpm", "almalinux", 1, ("binary",)),
    "Rocky Linux": OsvEcosystem("rpm", "Rpm", "rocky", 1, ("binary", "source")),
    "Red Hat": OsvEcosystem("rpm", "Rpm", "rhel", 1, ("binary", "source")),  # UBI has the same ID.
}
COMMUNITY = ":community"  # Alpine:3.20:community is that repository of Alpine:3.20. OSV has only the repository main.

_APK_ARCHITECTURES = {"x86_64": "x86_64", "amd64": "x86_64", "aarch64": "aarch64", "arm64": "aarch64"}
_REPOSITORY_URL = re.compile(r":https?://.*")
_RED_HAT_MAIN = re.compile(r"Red Hat:enterprise_linux:(\d+)(?:[.:].*)?")
_RED_HAT_EXTENDED = re.compile(
    r"Red Hat:(?:rhel|enterprise_linux)_(?:eus|aus|tus|e4s|eus_long_life):(\d+\.\d+)(?::.*)?"
)

_Id = Annotated[str, Meta(pattern=ID.pattern)]
_Name = Annotated[str, Meta(max_length=512)]
# A position in SEVERITIES, and a CVSS score or NO_SCORE.
Rating = tuple[Annotated[int, Meta(ge=0, lt=len(SEVERITIES))], Annotated[float, Meta(ge=NO_SCORE, le=10)]]
RangeEvents = tuple[tuple[Literal["introduced", "fixed", "last_affected", "limit"], _Name], ...]


class AffectedPackage(Struct, frozen=True, array_like=True):
    """The affected versions of a package, with its names as `index_key` returns them.

    Attributes:
        is_rated_by_distro: Whether the severity in `rating` is the distribution's own, and not that of the score.
        covers: The CVEs that concern this package, if the record tells them apart. Otherwise all of the record's do.
        architecture: The only architecture to which this applies, or "".
    """

    ecosystem: _Name
    name: _Name
    rating: Rating
    ranges: tuple[tuple[Literal["ECOSYSTEM", "SEMVER"], RangeEvents], ...]
    versions: tuple[_Name, ...]
    is_rated_by_distro: bool = False
    covers: tuple[_Id, ...] = ()
    architecture: _Name = ""

    @property
    def last_fix(self) -> str:
        """The last version that the ranges name as fixed, or ""."""
        fixes = [version for _, events in self.ranges for kind, version in events if kind == "fixed"]
        return fixes[-1] if fixes else ""


class FeedRecord(Struct, frozen=True, array_like=True, tag="osv"):
    """An OSV record. A withdrawn record affects nothing.

    Attributes:
        modified: The Unix time in seconds.
        covers: The CVEs of a distribution's advisory, which are not aliases of each other.
    """

    id: _Id
    modified: float
    aliases: tuple[_Id, ...] = ()
    covers: tuple[_Id, ...] = ()
    summary: _Name = ""
    affected: tuple[AffectedPackage, ...] = ()

    @property
    def is_about_one_cve(self) -> bool:
        """Whether it is a distribution's record of a CVE, such as DEBIAN-CVE-2024-1, and not an update's advisory."""
        return len(self.covers) == 1 and self.id.endswith(self.covers[0])


class ExploitRecord(Struct, frozen=True, array_like=True, tag="exploit"):
    """A CVE's EPSS score or, if `epss` is None, its entry in CISA's catalog of known exploited vulnerabilities."""

    id: Annotated[str, Meta(pattern=CVE.pattern)]
    epss: Annotated[float, Meta(ge=0, le=1)] | None


_DECODER: json.Decoder[FeedRecord | ExploitRecord] = json.Decoder(FeedRecord | ExploitRecord)


def index_key(ecosystem: str, package: str) -> tuple[str, str]:
    """Normalize the names of an ecosystem and a package. Package URLs do not always preserve case.

    Ubuntu:Pro:18.04:LTS becomes Ubuntu:18.04. Variants with packages of their own, such as FIPS, stay distinct.
    Red Hat:enterprise_linux:9::baseos becomes Red Hat:9, and Red Hat:rhel_eus:9.2::baseos becomes Red Hat:9.2.
    Packagist:https://packages.drupal.org/8 becomes Packagist, because an installed package names no repository.
    """
    ecosystem = _REPOSITORY_URL.sub("", ecosystem)
    if red_hat := _RED_HAT_MAIN.fullmatch(ecosystem) or _RED_HAT_EXTENDED.fullmatch(ecosystem):
        ecosystem = f"Red Hat:{red_hat[1]}"
    name = re.sub(r"[-_.]+", "-", package) if ecosystem == "PyPI" else package
    return re.sub(r":Pro\b|:LTS\b|(?<=^Alpine:)v", "", ecosystem), name.lower()


def apk_architecture(name: str) -> str:
    """Return apk's name of an architecture that has its own advisories, or "" for any other, such as noarch."""
    return _APK_ARCHITECTURES.get(name, "")


def encode_line(record: FeedRecord | ExploitRecord) -> bytes:
    """Return the line for a record. Raise ValueError if it is too large, or if `read_part` would reject it."""
    line = json.encode(record) + b"\n"
    _DECODER.decode(line)  # msgspec checks the constraints of fields only when it decodes.

    if not _fits_in_part(line):
        raise ValueError("the record does not fit in a part")
    return line


def _fits_in_part(line: bytes) -> bool:
    if len(line) > MAX_UNPACKED_PART_BYTES // 2:
        return False
    max_packed_bytes = MAX_PART_BYTES * 3 // 4  # The rest of its batch must also fit.
    return len(line) <= max_packed_bytes or len(zlib.compress(line)) <= max_packed_bytes


def write_parts(lines: Iterator[bytes], directory: Path) -> None:
    """Write lines, which must not be empty, to files named 0, 1 and so on. Each batch of lines is one gzip member."""
    number = 0
    packed_bytes = 0
    unpacked_bytes = 0
    for batch in _batches(lines):
        member = gzip.compress(batch, compresslevel=6, mtime=0)
        is_full = packed_bytes + len(member) > MAX_PART_BYTES or unpacked_bytes + len(batch) > MAX_UNPACKED_PART_BYTES
        if is_full:
            number += 1
            packed_bytes = 0
            unpacked_bytes = 0
        if number == MAX_PARTS:
            raise InspectionFailed(f"the advisories need more than {MAX_PARTS} parts; import each ecosystem separately")

        with (directory / str(number)).open("ab" if packed_bytes else "wb") as file:
            file.write(member)
        packed_bytes += len(member)
        unpacked_bytes += len(batch)


def _batches(lines: Iterator[bytes]) -> Iterator[bytearray]:
    batch = bytearray()
    for line in lines:
        batch += line
        if len(batch) >= MAX_PART_BYTES // 8:
            yield batch
            batch = bytearray()
    if batch:
        yield batch


def read_parts(paths: Iterable[str], feed: str) -> Iterator[FeedRecord | ExploitRecord]:
    """Yield the records of a feed, with only one part in memory. It fails as `read_part` does."""
    for path in paths:
        yield from read_part(path, feed)


def read_part(path: str, feed: str) -> list[FeedRecord | ExploitRecord]:
    """Return the records of a part. Raise InspectionFailed, with the name of the feed, if it is malformed."""
    reason = "it is empty or too large"
    try:
        with gzip.open(path) as file:
            content = file.read(MAX_UNPACKED_PART_BYTES + 1)
        if 0 < len(content) <= MAX_UNPACKED_PART_BYTES:
            return _DECODER.decode_lines(content)
    except DECODING_ERRORS as error:
        reason = str(error)
    raise InspectionFailed(f"feed {feed} has a malformed part ({reason[:100]}); delete the feed and import it again")
