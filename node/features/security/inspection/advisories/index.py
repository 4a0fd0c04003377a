"""The SQLite index of all feeds, in which `match_packages` looks up packages."""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from node.features.security.inspection.advisories import queries
from node.features.security.inspection.advisories.parts import CVE, ECOSYSTEMS, FeedRecord, read_part
from node.features.security.inspection.model import IndexRequest


def build_index(request: IndexRequest, stream: object = None) -> list[str]:
    """Replace the index atomically, and return the feeds that contribute nothing to it."""
    with tempfile.TemporaryDirectory(dir=Path(request.path).parent) as directory:
        draft = Path(directory, "index")
        with closing(sqlite3.connect(draft)) as db, db:
            queries.create_tables(db)
            for feed, paths in request.feeds.items():
                _load_feed(db, feed, paths)
            for record in queries.staged_records(db):
                _add_record(db, record)
            used = queries.used_feeds(db)

        draft.replace(request.path)
    return [feed for feed in request.feeds if feed not in used]


def _load_feed(db: sqlite3.Connection, feed: str, paths: tuple[str, ...]) -> None:
    for path in paths:
        for record in read_part(path, feed):
            if isinstance(record, FeedRecord):
                queries.stage_record(db, record, feed)
            else:
                queries.add_exploit(db, record, feed)


def _add_record(db: sqlite3.Connection, record: FeedRecord) -> None:
    queries.add_record(db, record)

    # The export of one ecosystem has a few records that also affect others, which does not make those covered.
    ecosystems = {package.ecosystem for package in record.affected}
    without_releases = {ecosystem.partition(":")[0] for ecosystem in ecosystems}
    purl_types = {ECOSYSTEMS[name].purl_type for name in without_releases if name in ECOSYSTEMS}
    if len(purl_types) == 1:
        queries.mark_covered(db, ecosystems)

    if record.affected and len(record.covers) <= 1:  # The rating of several CVEs is only that of the worst one.
        rating = max(package.rating for package in record.affected)
        ids = record.covers or (record.id, *record.aliases)
        for cve in filter(CVE.match, ids):
            queries.add_rating(db, cve, rating)
