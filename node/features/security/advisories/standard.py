"""The public files of advisories that `meridian advisories setup` syncs and `meridian advisories download` fetches."""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple
from urllib.parse import quote, unquote

from node.features.security.inspection.advisories.parts import ECOSYSTEMS
from node.outbound import is_valid_url

OSV_URL = "https://osv-vulnerabilities.storage.googleapis.com"
SECDB_URL = "https://secdb.alpinelinux.org"
EPSS_URL = "https://epss.empiricalsecurity.com"
KEV_URL = "https://www.cisa.gov/sites/default/files/feeds"

_BASE_URL = re.compile(r"https?://[^\s?#]+")


class StandardFile(NamedTuple):
    """A file, with the name of its AdvisorySource and its path in a mirror."""

    name: str
    base_url: str
    path: str

    @property
    def url(self) -> str:
        """The URL from which to download the file. Alpine has a directory, whose files a mirror has as one."""
        if self.base_url == SECDB_URL:
            return f"{SECDB_URL}/"
        return f"{self.base_url.rstrip('/')}/{quote(self.path)}"

    def find_source(self, urls: Mapping[str, str]) -> str | None:
        """Return the source that has this file's name, or else one that syncs the file from any host."""
        if self.name in urls:
            return self.name
        for name, url in urls.items():
            without_query = url.partition("?")[0]
            if unquote(without_query).endswith(f"/{self.path}") or url == self.url:
                return name
        return None


def standard_files(ecosystems: Collection[str] = (), mirror: str = "") -> list[StandardFile]:
    """Return the OSV exports of some ecosystems, or of all if none is given, followed by EPSS and KEV.

    Alpine also has the advisories of its repository community, which OSV lacks.
    `mirror` is a base URL that replaces the public ones.

    Raises:
        ValueError: an ecosystem is not supported, or the mirror's URL is invalid.
    """
    if mirror and not (_BASE_URL.fullmatch(mirror) and is_valid_url(mirror)):
        raise ValueError("the mirror must be an http or https URL without credentials, a query or spaces")

    exports = {_name_of(ecosystem): f"{ecosystem}/all.zip" for ecosystem in ECOSYSTEMS}
    for ecosystem in ecosystems:
        if _name_of(ecosystem) not in exports:
            raise ValueError(f"the ecosystem {ecosystem!r} is not supported. Choose from {', '.join(sorted(exports))}.")

    chosen = set(map(_name_of, ecosystems)) or exports.keys()
    files = [StandardFile(name, mirror or OSV_URL, exports[name]) for name in chosen]
    if "alpine" in chosen:
        files.append(StandardFile("alpine-community", mirror or SECDB_URL, "Alpine/community.jsonl"))
    return [
        *sorted(files),
        StandardFile("epss", mirror or EPSS_URL, "epss_scores-current.csv.gz"),
        StandardFile("kev", mirror or KEV_URL, "known_exploited_vulnerabilities.json"),
    ]


def _name_of(ecosystem: str) -> str:
    return re.sub(r"[^a-z0-9]+", "-", ecosystem.lower())
