"""The queries of searches. Their argument `repositories` has the ids of those to read, or is None for all."""

from __future__ import annotations

import json
from typing import NamedTuple

import msgspec

from consensus.model.manifest import DOCKER_LIST, OCI_INDEX
from consensus.model.names import RepositoryName
from consensus.state.read.view import ReadTxn
from node.features.security.scanning.queries import PackageRow

_VALUES = "SELECT value FROM json_each(?)"
_CONTENTS_OF = f"SELECT content FROM manifests WHERE repository IN ({_VALUES})"  # noqa: S608
_SETS_OF = f"SELECT package_set FROM image_package_sets WHERE content IN ({_CONTENTS_OF})"  # noqa: S608
_PACKAGES_OF = f"SELECT package FROM set_packages WHERE package_set IN ({_SETS_OF})"  # noqa: S608
_IMAGES_BY_PACKAGE = "set_packages CROSS JOIN image_package_sets USING (package_set)"

# This leaves out indexes, attachments whose content has been checked, and the SBOMs that scans attach.
_POSSIBLE_IMAGES = """
    SELECT m.content, scan.body FROM manifests m INDEXED BY manifests_by_repository
    LEFT JOIN job_results scan ON scan.content = m.content AND scan.kind = 'scan' AND scan.scanner = ''
    WHERE m.repository = ? AND m.media_type NOT IN (?, ?)
    AND (scan.body NOT NULL OR m.subject IS NULL OR m.artifact_type IS NOT 'application/vnd.cyclonedx+json')
    AND NOT EXISTS (SELECT 1 FROM job_results WHERE content = m.content AND kind = 'signature' AND scanner = '')"""

# The first two columns are the type of the package URL and its qualifier `distro`. SQLite takes `matches` from the
# row that has the lowest URL.
_PACKAGE_GROUPS = """
    SELECT substr(url, 1, instr(url, '/')),
      iif(instr(url, 'distro='), substr(url, instr(url, 'distro='),
        instr(substr(url, instr(url, 'distro=')) || '&', '&') - 1), ''),
      CASE WHEN matches IS NULL THEN 'unmatched' WHEN instr(matches, ?) = 0 THEN 'covered'
        WHEN instr(matches, CAST('no advisories ' AS BLOB)) THEN 'no feed' ELSE 'unknown' END AS state,
      min(url), matches, json_group_array(id)
    FROM packages WHERE {condition} GROUP BY 1, 2, 3"""
_IS_IN_USE = (
    f"EXISTS (SELECT 1 FROM {_IMAGES_BY_PACKAGE} CROSS JOIN manifests USING (content)"  # noqa: S608
    " WHERE package = packages.id)"
)


class ExternalResultRow(NamedTuple):
    """The content id of a manifest, the name of a scanner, and its `ExternalReport` in msgpack."""

    content: int
    scanner: str
    body: bytes


class ManifestPlace(NamedTuple):
    """The name of a repository, and the packed digest of a manifest in it."""

    repository: str
    packed_digest: bytes


class ScannedManifest(NamedTuple):
    """The content id of a manifest, and its `ScanResult` in msgpack if there is one."""

    content: int
    result: bytes | None


class RepositoryChange(NamedTuple):
    """A repository, with two values of which one differs after every change to its manifests or their results."""

    id: int
    name: str
    changed_index: int
    manifests: int


class PackageGroup(NamedTuple):
    """Packages with the same type, distribution and coverage. The last two fields are set if they are not covered."""

    example_url: str
    is_unmatched: bool
    example_matches: bytes | None = None
    uncovered_ids: tuple[int, ...] = ()


def search_packages(
    txn: ReadTxn, url_part: str, id_part: str, severity: str, repositories: list[int] | None
) -> list[PackageRow]:
    """Return the packages with `url_part` in their lowercase URL, and the other texts in their encoded matches.

    An empty text matches everything. This scans all packages, or those in the repositories with the given ids.
    """
    query = (
        "SELECT id, url, matches FROM packages WHERE instr(lower(url), ?1) AND (?2 = x'' OR instr(matches, ?2))"
        " AND (?3 = x'' OR instr(matches, ?3))"
    )
    values = [url_part, id_part.encode(), severity.encode()]
    if repositories is not None:
        query += f" AND id IN ({_PACKAGES_OF})"
        values.append(json.dumps(repositories))
    return [PackageRow(*row) for row in txn.query(query, *values)]


def search_external_results(txn: ReadTxn, text: str, repositories: list[int] | None) -> list[ExternalResultRow]:
    """Return the reports of external scanners whose encoded form contains the text. It scans like `search_packages`."""
    query = "SELECT content, scanner, body FROM job_results WHERE kind = 'external' AND instr(body, ?)"
    values: list[object] = [text.encode()]
    if repositories is not None:
        query += f" AND content IN ({_CONTENTS_OF})"
        values.append(json.dumps(repositories))
    return [ExternalResultRow(*row) for row in txn.query(query, *values)]


def contents_with_package(txn: ReadTxn, package_id: int) -> list[int]:
    """Return the content ids of the images and SBOMs that have a package."""
    query = f"SELECT content FROM {_IMAGES_BY_PACKAGE} WHERE package = ?"  # noqa: S608
    return [content for (content,) in txn.query(query, package_id)]


def places_of(txn: ReadTxn, content: int) -> list[ManifestPlace]:
    """Return each repository that has the manifest with this content id."""
    query = (
        "SELECT r.name, c.digest FROM manifests m CROSS JOIN repositories r ON r.id = m.repository"
        " CROSS JOIN contents c ON c.id = m.content WHERE m.content = ?"
    )
    return [ManifestPlace(*row) for row in txn.query(query, content)]


def first_tag(txn: ReadTxn, repository: RepositoryName, content: int) -> str:
    """Return one tag of the manifest with this content id, or "" if it has none."""
    query = "SELECT name FROM tags INDEXED BY tags_by_content WHERE repository = ? AND content = ? LIMIT 1"
    rows = txn.query(query, txn.repository_id(repository), content)
    return rows[0][0] if rows else ""


def repository_changes(txn: ReadTxn, repositories: list[int] | None) -> list[RepositoryChange]:
    """Return the last change of each repository."""
    query = "SELECT json_group_array(json_array(id, name, changed_index, manifests)) FROM repositories"
    if repositories is None:
        rows = txn.query(query)
    else:
        rows = txn.query(f"{query} WHERE id IN ({_VALUES})", json.dumps(repositories))
    return msgspec.json.decode(rows[0][0], type=list[RepositoryChange])


def possible_images(txn: ReadTxn, repository: int) -> list[ScannedManifest]:
    """Return the manifests of one repository that may be images, without reading their bytes."""
    return [ScannedManifest(*row) for row in txn.query(_POSSIBLE_IMAGES, repository, OCI_INDEX, DOCKER_LIST)]


def packed_digest(txn: ReadTxn, content: int) -> bytes:
    """Return the digest of the manifest with this content id."""
    return bytes(txn.query("SELECT digest FROM contents WHERE id = ?", content)[0][0])


def external_failures(txn: ReadTxn, repository: int, scanner: str) -> dict[int, bytes | None]:
    """Return each `ExternalReport` in one repository by content id: in msgpack if it may have an error, or as None."""
    query = (
        "SELECT content, iif(instr(body, ?) OR instr(body, ?), body, NULL) FROM manifests m"
        " CROSS JOIN job_results USING (content) WHERE m.repository = ? AND kind = 'external' AND scanner = ?"
    )
    fields = map(msgspec.msgpack.encode, ("error", "rescan_error"))
    return dict(txn.query(query, *fields, repository, scanner))


def package_groups(txn: ReadTxn, repositories: list[int] | None) -> list[PackageGroup]:
    """Return the packages that images have, in groups. This scans like `search_packages`."""
    field = msgspec.msgpack.encode("not_covered")  # It is stored only if it is set.
    if repositories is None:
        rows = txn.query(_PACKAGE_GROUPS.format(condition=_IS_IN_USE), field)
    else:
        rows = txn.query(_PACKAGE_GROUPS.format(condition=f"id IN ({_PACKAGES_OF})"), field, json.dumps(repositories))

    groups = []
    for _, _, state, url, matches, ids in rows:
        if state in ("covered", "unmatched"):
            groups.append(PackageGroup(url, is_unmatched=state == "unmatched"))
        else:
            groups.append(PackageGroup(url, False, matches, tuple(json.loads(ids))))
    return groups


def contents_with_any(txn: ReadTxn, packages: list[int], repositories: list[int] | None, limit: int) -> list[int]:
    """Return up to `limit` manifests that have any of the packages."""
    sets = f"SELECT package_set FROM set_packages WHERE package IN ({_VALUES})"  # noqa: S608
    query = f"SELECT content FROM image_package_sets WHERE package_set IN ({sets})"  # noqa: S608
    values = [json.dumps(packages)]
    if repositories is not None:
        query += f" AND content IN ({_CONTENTS_OF})"
        values.append(json.dumps(repositories))
    return [content for (content,) in txn.query(f"{query} LIMIT ?", *values, limit)]
