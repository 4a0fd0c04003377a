"""The SQLite index of all feeds, in which `match_packages` looks up packages."""

import re
import tempfile
from collections import defaultdict
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from consensus.system import sqlite
from node.features.security.inspection.advisories import queries, ratings
from node.features.security.inspection.advisories.parts import (
    COMMUNITY,
    CVE,
    ECOSYSTEMS,
    FeedRecord,
    index_key,
    read_parts,
)
from node.features.security.inspection.model import IndexRequest

MIN_RECORDS_FOR_TREND = 100
MAX_YEARS_BEHIND = 1

_YEAR_SECONDS = 365.2425 * 86_400
_ANNOUNCEMENTS = ("DSA-", "DLA-", "DTSA-", "USN-", "LSN-")


@dataclass
class _Coverage:
    """The records of one ecosystem or release. `newest_year` is the highest year in the id of a CVE."""

    records: int = 0
    has_only_announcements: bool = True
    newest_year: int = 0

    def add(self, record: FeedRecord) -> None:
        self.records += 1
        self.has_only_announcements &= record.id.startswith(_ANNOUNCEMENTS)
        years = [int(cve.split("-")[1]) for cve in record.covers]
        # An id from the future must not end other releases.
        modified_year = round(1970 + record.modified / _YEAR_SECONDS)
        self.newest_year = max([self.newest_year, *(year for year in years if year <= modified_year)])

    def has_ended_before(self, later: _Coverage) -> bool:
        """At the end of a release's life, Debian and Ubuntu remove it from their CVE records. Others add no more."""
        if self.records < MIN_RECORDS_FOR_TREND:
            return False
        if self.has_only_announcements and not later.has_only_announcements:
            return True
        return later.newest_year - self.newest_year > MAX_YEARS_BEHIND


def build_index(request: IndexRequest, stream: object = None) -> list[str]:
    """Replace the index atomically, and return the feeds that contribute nothing to it."""
    with tempfile.TemporaryDirectory(dir=Path(request.path).parent) as directory:
        draft = Path(directory, "index")
        with closing(sqlite.connect(draft)) as db:
            queries.create_tables(db)
            db.execute("BEGIN")
            for feed, paths in request.feeds.items():
                if not _is_replaced(feed, request):
                    _load_feed(db, feed, paths)

            coverage: dict[str, _Coverage] = defaultdict(_Coverage)
            for record in queries.staged_records(db):
                _add_record(db, record)
                for ecosystem in _covered_by(record):
                    coverage[ecosystem].add(record)
            for ecosystem in coverage:
                queries.mark_covered(db, ecosystem, _has_ended(ecosystem, coverage))
            used = queries.used_feeds(db)
            db.execute("COMMIT")

        draft.replace(request.path)
    return [feed for feed in request.feeds if feed not in used]


def _is_replaced(feed: str, request: IndexRequest) -> bool:
    """Return whether a successor has at least half of a feed's records. An unrelated file of the same name has not.

    The other records must go too, because OSV moves a withdrawn record out of its ecosystem's export.
    """
    successors = request.successors.get(feed)
    if not successors:
        return False

    ids, ecosystems = _contents(feed, request)
    for successor in successors:
        newer_ids, newer_ecosystems = _contents(successor, request)
        if 2 * len(ids & newer_ids) >= len(ids) and ecosystems <= newer_ecosystems:
            return True
    return False


def _contents(feed: str, request: IndexRequest) -> tuple[set[str], set[str]]:
    """Return the ids of a feed's records, and the ecosystems that have a record of their own.

    The exports of two releases of a distribution share most records, and differ in these ecosystems.
    """
    ids = set()
    ecosystems: set[str] = set()
    for record in read_parts(request.feeds[feed], feed):
        ids.add(record.id)
        affected = {package.ecosystem for package in record.affected} if isinstance(record, FeedRecord) else set()
        if len(affected) == 1:
            ecosystems |= affected
    return ids, ecosystems


def _load_feed(db: sqlite.Connection, feed: str, paths: tuple[str, ...]) -> None:
    for record in read_parts(paths, feed):
        if isinstance(record, FeedRecord):
            queries.stage_record(db, record, feed)
        else:
            queries.add_exploit(db, record, feed)


def _add_record(db: sqlite.Connection, record: FeedRecord) -> None:
    queries.add_record(db, record)

    if record.affected and len(record.covers) <= 1:  # The rating of several CVEs is only that of the worst one.
        rating = max(map(ratings.general_rating, record.affected))
        ids = record.covers or (record.id, *record.aliases)
        for cve in filter(CVE.match, ids):
            queries.add_rating(db, cve, rating)


def _covered_by(record: FeedRecord) -> set[str]:
    """The export of one ecosystem has a few records that also affect others, which does not make those covered."""
    ecosystems = {index_key(name, "")[0] for name in {package.ecosystem for package in record.affected}}
    without_releases = {ecosystem.partition(":")[0] for ecosystem in ecosystems}
    purl_types = {ECOSYSTEMS[name].purl_type for name in without_releases if name in ECOSYSTEMS}
    return ecosystems if len(purl_types) == 1 else set()


def _has_ended(ecosystem: str, coverage: dict[str, _Coverage]) -> bool:
    distribution = ecosystem.partition(":")[0]
    releases = [name for name in coverage if name.startswith(f"{distribution}:")]
    later = [name for name in releases if _release_number(name) > _release_number(ecosystem)]
    if ecosystem.endswith(COMMUNITY):  # Alpine maintains this repository only until its next release.
        return any(name.endswith(COMMUNITY) and coverage[name].records >= MIN_RECORDS_FOR_TREND for name in later)
    return any(coverage[ecosystem].has_ended_before(coverage[name]) for name in later)


def _release_number(ecosystem: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", ecosystem)]
