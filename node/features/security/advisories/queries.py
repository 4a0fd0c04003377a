"""The queries of packages and their matches."""

from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from node.features.security.inspection.model import PackageMatches
from node.features.security.scanning.results import ScanResult


class StoredPackage(NamedTuple):
    """A package URL with its `PackageMatches` in msgpack, or None until it has been matched."""

    url: str
    matches: bytes | None


class ImagePackages(NamedTuple):
    """An image, with those of the requested packages that it or an attached SBOM has."""

    repository: RepositoryName
    digest: Digest
    package_urls: list[str]
    has_sbom: bool


def unmatched_packages(txn: ReadTxn, limit: int) -> list[StoredPackage]:
    """Return up to `limit` packages that have not been matched yet."""
    rows = txn.query("SELECT url, matches FROM packages WHERE matches IS NULL LIMIT ?", limit)
    return [StoredPackage(*row) for row in rows]


def packages_after(txn: ReadTxn, url: str, limit: int) -> list[StoredPackage]:
    """Return up to `limit` packages whose URLs follow `url`, sorted by URL."""
    rows = txn.query("SELECT url, matches FROM packages WHERE url > ? ORDER BY url LIMIT ?", url, limit)
    return [StoredPackage(*row) for row in rows]


def matches_of(txn: ReadTxn, manifest: Digest) -> dict[str, PackageMatches] | None:
    """Return the matches of a manifest by package URL, or None until all of its packages have been matched."""
    query = (
        "SELECT url, matches FROM contents CROSS JOIN image_package_sets ON content = contents.id"
        " CROSS JOIN set_packages USING (package_set) CROSS JOIN packages ON packages.id = package WHERE digest = ?"
    )
    bodies = dict(txn.query(query, manifest.packed))
    if None in bodies.values():
        return None
    return {url: msgspec.msgpack.decode(body, type=PackageMatches) for url, body in bodies.items()}


def unread_content(txn: ReadTxn, manifest: Digest) -> tuple[str, ...]:
    """Return a sentence about each part of a manifest's content whose packages its scan could not list."""
    query = "SELECT body FROM contents CROSS JOIN job_results ON content = id WHERE digest = ? AND kind = 'scan'"
    rows = txn.query(query, manifest.packed)
    return msgspec.msgpack.decode(rows[0][0], type=ScanResult).not_covered if rows else ()


def has_content(txn: ReadTxn, manifest: Digest) -> bool:
    """Return whether the bytes of a manifest are still stored."""
    return bool(txn.query("SELECT 1 FROM contents WHERE digest = ?", manifest.packed))


def images_with_packages(txn: ReadTxn, urls: list[str], limit: int) -> Iterator[ImagePackages]:
    """Yield up to `limit` images that have any of the packages. Those of an attached SBOM count for its subject."""
    query = """
        SELECT name, coalesce(subject, digest), group_concat(positions), count(subject) FROM (
          SELECT package_set, group_concat(key) AS positions FROM json_each(?) CROSS JOIN packages ON url = value
          CROSS JOIN set_packages ON package = packages.id GROUP BY package_set
        ) CROSS JOIN image_package_sets USING (package_set)
        CROSS JOIN manifests USING (content) CROSS JOIN contents ON contents.id = content
        CROSS JOIN repositories ON repositories.id = repository GROUP BY 1, 2 LIMIT ?"""
    for name, packed, positions, sboms in txn.query(query, msgspec.json.encode(urls).decode(), limit):
        package_urls = [urls[int(position)] for position in positions.split(",")]
        yield ImagePackages(RepositoryName(name), Digest.from_bytes(packed), package_urls, has_sbom=sboms > 0)
