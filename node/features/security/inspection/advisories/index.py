"""The SQLite index of all feeds, in which `match_packages` looks up packages."""

import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from node.features.security.inspection.advisories.parts import CVE, ECOSYSTEMS, FeedRecord, read_part
from node.features.security.inspection.model import IndexRequest

_SCHEMA = """PRAGMA journal_mode = OFF;
CREATE TEMP TABLE latest (id TEXT PRIMARY KEY, modified REAL, feed TEXT, body BLOB);
CREATE TABLE records (number INTEGER PRIMARY KEY, body BLOB);
CREATE TABLE affected (ecosystem TEXT, name TEXT, record INTEGER, body BLOB);
CREATE INDEX affected_by_name ON affected (ecosystem, name);
CREATE TABLE ecosystems (name TEXT PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE ratings (cve TEXT, rank INTEGER, score REAL, PRIMARY KEY (cve, rank, score)) WITHOUT ROWID;
CREATE TABLE exploits (cve TEXT, kev INTEGER, epss REAL, feed TEXT, PRIMARY KEY (cve, kev)) WITHOUT ROWID;"""
_UPSERT = "REPLACE INTO latest SELECT ?1, ?2, ?3, ?4 WHERE ?2 >= ifnull((SELECT modified FROM latest WHERE id=?1), ?2)"


def build_index(request: IndexRequest, stream: object = None) -> list[str]:
    """Replace the index atomically, and return the feeds that contribute nothing to it."""
    with tempfile.TemporaryDirectory(dir=Path(request.path).parent) as directory:
        with closing(sqlite3.connect(draft := Path(directory, "index"))) as db, db:
            db.executescript(_SCHEMA)
            for feed, paths in request.feeds.items():
                for each in (record for path in paths for record in read_part(path, feed)):
                    if isinstance(each, FeedRecord):
                        db.execute(_UPSERT, (each.id, each.modified, feed, encode(each)))
                    else:
                        db.execute("REPLACE INTO exploits VALUES (?1, ?2 IS NULL, ?2, ?3)", (each.id, each.epss, feed))
            for number, body in db.execute("SELECT rowid, body FROM latest"):
                _add_record(db, number, decode(body, type=FeedRecord))
            used = {feed for (feed,) in db.execute("SELECT feed FROM latest UNION SELECT feed FROM exploits")}
        draft.replace(request.path)
    return [feed for feed in request.feeds if feed not in used]


def _add_record(db: sqlite3.Connection, number: int, record: FeedRecord) -> None:
    db.execute("INSERT INTO records VALUES (?, ?)", (number, encode(replace(record, affected=()))))
    rows = [(each.ecosystem, each.name, number, encode(each)) for each in record.affected]
    db.executemany("INSERT INTO affected VALUES (?, ?, ?, ?)", rows)
    # The export of one ecosystem has a few records that also affect others, which does not make those covered.
    names = {each.ecosystem for each in record.affected}
    if len({ecosystem.purl_type for name in names if (ecosystem := ECOSYSTEMS.get(name.split(":")[0]))}) == 1:
        db.executemany("INSERT OR IGNORE INTO ecosystems VALUES (?)", zip(names))
    if record.affected and len(record.covers) <= 1:  # The rating of several CVEs is only that of the worst one.
        for cve in filter(CVE.match, record.covers or (record.id, *record.aliases)):
            db.execute("REPLACE INTO ratings VALUES (?, ?, ?)", (cve, *max(each.rating for each in record.affected)))
