"""Alpine's security database (https://secdb.alpinelinux.org), which has one file for each release and repository.

OSV converts only the files of the repository main.
"""

import re
from collections import defaultdict
from typing import Any

from node.features.security.inspection.advisories.parts import (
    COMMUNITY,
    CVE,
    NO_SCORE,
    AffectedPackage,
    FeedRecord,
    RangeEvents,
    index_key,
)
from node.features.security.inspection.model import SEVERITIES

# Source packages of main that common images have, and that advisories rarely or never name. Without the advisories of
# community, any other package that no advisory names may be from there.
_COMMON_MAIN_PACKAGES = """
    acl alpine-base alpine-baselayout alpine-conf alpine-keys apk-tools argon2 attr bash binutils brotli
    build-base busybox bzip2 c-ares ca-certificates coreutils curl cyrus-sasl e2fsprogs expat file findutils fontconfig
    fortify-headers freetype gcc gd gdbm geoip gettext git gmp gnupg gnutls grep gzip icu jansson jq keyutils krb5
    libbsd libc-dev libcap libcap-ng libeconf libedit libevent libffi libgcrypt libgpg-error libice libidn2
    libjpeg-turbo libmd libnsl libpng libpsl libretls libsm libsodium libtasn1 libtirpc libunistring libverto libwebp
    libx11 libxau libxcb libxdmcp libxext libxml2 libxpm libxslt libxt linux-pam lz4 make mpc1 mpdecimal mpfr4 musl
    ncurses nettle nghttp2 nghttp3 oniguruma openldap openssh openssl p11-kit patch pax-utils pcre pcre2 perl pkgconf
    popt python3 readline sed skalibs sqlite su-exec tar tiff tzdata util-linux utmps xz yaml zlib zstd
"""
COMMON_MAIN_PACKAGES = frozenset(_COMMON_MAIN_PACKAGES.split())

_RELEASE = re.compile(r"v[0-9]{1,3}\.[0-9]{1,3}")
_SUFFIXES = {"main": "", "community": COMMUNITY}
_ID_IN_TEXT = re.compile(r"\b[A-Z]{2,10}-[A-Za-z0-9-]{1,40}")
_UNRATED = (SEVERITIES.index("unknown"), NO_SCORE)


def is_secdb(document: Any) -> bool:
    """Return whether a decoded JSON document is a file of the security database."""
    return "distroversion" in document and "packages" in document


def parse_secdb(document: dict[str, Any]) -> list[FeedRecord]:
    """Return a record for each vulnerability. The file has no dates and no ratings, so neither have the records.

    Raises:
        AttributeError, LookupError, TypeError, ValueError: the file is malformed, or is not that of a stable release.
    """
    release = document["distroversion"]
    repository = document["reponame"]
    if not _RELEASE.fullmatch(release):
        raise ValueError("the release is not supported")

    affected = defaultdict[str, list[AffectedPackage]](list)
    for entry in document["packages"]:
        ecosystem, name = index_key(f"Alpine:{release}{_SUFFIXES[repository]}", entry["pkg"]["name"])
        for fix, lines in (entry["pkg"].get("secfixes") or {}).items():
            events: RangeEvents = (("introduced", "0"), ("fixed", fix))  # The fix "0" means that it was never affected.
            package = AffectedPackage(ecosystem, name, _UNRATED, (("ECOSYSTEM", events),), ())
            for vulnerability in _vulnerabilities(lines or []):
                affected[vulnerability].append(package)

    prefix = f"ALPINE-{release}-{repository}"
    return [_record(prefix, vulnerability, affected[vulnerability]) for vulnerability in sorted(affected)]


def _vulnerabilities(lines: list[str | None]) -> list[str]:
    """The lines are free text, such as "CVE-2016-9818 XSA-201". Another id counts only in a line without a CVE."""
    vulnerabilities = []
    for line in filter(None, lines):
        ids = _ID_IN_TEXT.findall(line.replace("CVE_", "CVE-"))
        vulnerabilities += list(filter(CVE.match, ids)) or ids[:1]
    return vulnerabilities


def _record(prefix: str, vulnerability: str, packages: list[AffectedPackage]) -> FeedRecord:
    name = f"{prefix}-{vulnerability}"
    if CVE.match(vulnerability):
        return FeedRecord(name, 0, covers=(vulnerability,), affected=tuple(packages))
    return FeedRecord(name, 0, aliases=(vulnerability,), affected=tuple(packages))
