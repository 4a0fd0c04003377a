"""The tables and queries of the advisory index, which is an SQLite file apart from the replicated state."""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.msgpack import decode, encode
from msgspec.structs import replace

from consensus.system import sqlite
from consensus.system.sqlite import Connection
from node.features.security.inspection.advisories.parts import (
    COMMUNITY,
    AffectedPackage,
    ExploitRecord,
    FeedRecord,
    Rating,
    index_key,
)

_SCHEMA = """PRAGMA journal_mode = OFF;
CREATE TEMP TABLE latest (id TEXT PRIMARY KEY, modified REAL, feed TEXT, body BLOB);
CREATE TABLE records (number INTEGER PRIMARY KEY, body BLOB);
CREATE TABLE affected (ecosystem TEXT, name TEXT, record INTEGER, body BLOB);
CREATE INDEX affected_by_name ON affected (ecosystem, name);
CREATE TABLE ecosystems (name TEXT PRIMARY KEY, has_ended INTEGER) WITHOUT ROWID;
CREATE TABLE ratings (cve TEXT, rank INTEGER, score REAL, PRIMARY KEY (cve, rank, score)) WITHOUT ROWID;
CREATE TABLE exploits (cve TEXT, kev INTEGER, epss REAL, feed TEXT, PRIMARY KEY (cve, kev)) WITHOUT ROWID;"""


class IndexEntry(NamedTuple):
    """The affected versions of a package in one record. The record stays encoded, because most do not match."""

    package: AffectedPackage
    encoded_record: bytes

    def record(self) -> FeedRecord:
        """Decode the record. Its `affected` is empty."""
        return decode(self.encoded_record, type=FeedRecord)


def create_tables(db: Connection) -> None:
    """Create the tables in an empty database."""
    sqlite.run_script(db, _SCHEMA)


def stage_record(db: Connection, record: FeedRecord, feed: str) -> None:
    """Keep a record for `staged_records`, unless a copy of it that was modified later is already staged."""
    query = (
        "REPLACE INTO latest SELECT ?1, ?2, ?3, ?4 WHERE ?2 >= ifnull((SELECT modified FROM latest WHERE id=?1), ?2)"
    )
    db.execute(query, (record.id, record.modified, feed, encode(record)))


def staged_records(db: Connection) -> Iterator[FeedRecord]:
    """Yield the latest copy of each record."""
    for (body,) in db.execute("SELECT body FROM latest"):
        yield decode(body, type=FeedRecord)


def add_record(db: Connection, record: FeedRecord) -> None:
    """Store a record under each package that it affects."""
    body = encode(replace(record, affected=()))
    db.execute("INSERT INTO records (body) VALUES (?)", (body,))
    number = db.last_insert_rowid()

    # An earlier release may have written the part, and normalized fewer names.
    rows = [(*index_key(package.ecosystem, package.name), number, encode(package)) for package in record.affected]
    db.executemany("INSERT INTO affected VALUES (?, ?, ?, ?)", rows)


def add_exploit(db: Connection, record: ExploitRecord, feed: str) -> None:
    """Store or replace a CVE's EPSS score or KEV entry."""
    db.execute("REPLACE INTO exploits VALUES (?1, ?2 IS NULL, ?2, ?3)", (record.id, record.epss, feed))


def add_rating(db: Connection, cve: str, rating: Rating) -> None:
    """Store one of the ratings of a CVE."""
    db.execute("REPLACE INTO ratings VALUES (?, ?, ?)", (cve, *rating))


def mark_covered(db: Connection, ecosystem: str, has_ended: bool) -> None:
    """Record that advisories have been imported for an ecosystem, and whether it no longer gets new ones."""
    db.execute("INSERT INTO ecosystems VALUES (?, ?)", (ecosystem, has_ended))


def used_feeds(db: Connection) -> set[str]:
    """Return the feeds from which a staged record or an exploit comes."""
    return {feed for (feed,) in db.execute("SELECT feed FROM latest UNION SELECT feed FROM exploits")}


def is_covered(db: Connection, ecosystem: str) -> bool:
    """Return whether advisories have been imported for an ecosystem, such as PyPI or Debian:12."""
    return db.execute("SELECT 1 FROM ecosystems WHERE name = ?", (ecosystem,)).fetchone() is not None


def has_ended(db: Connection, ecosystem: str) -> bool:
    """Return whether the feeds have only the remains of the advisories for a release of a distribution."""
    return db.execute("SELECT 1 FROM ecosystems WHERE name = ? AND has_ended", (ecosystem,)).fetchone() is not None


def has_entries(db: Connection, ecosystem: str, name: str) -> bool:
    """Return whether any record names a package."""
    query = "SELECT 1 FROM affected WHERE ecosystem = ? AND name = ?"
    return db.execute(query, index_key(ecosystem, name)).fetchone() is not None


def is_in_alpine_community(db: Connection, name: str) -> bool:
    """Return whether the advisories of the repository community of any Alpine release name a package."""
    releases = db.execute("SELECT name FROM ecosystems WHERE name LIKE ?", (f"Alpine:%{COMMUNITY}",)).fetchall()
    return any(has_entries(db, release, name) for (release,) in releases)


def entries(db: Connection, ecosystem: str, name: str) -> Iterator[IndexEntry]:
    """Yield the entries for all versions of a package."""
    query = "SELECT a.body, r.body FROM affected a JOIN records r ON number = record WHERE ecosystem = ? AND name = ?"
    for package, record in db.execute(query, index_key(ecosystem, name)):
        yield IndexEntry(decode(package, type=AffectedPackage), record)


def ratings(db: Connection, cve: str) -> list[Rating]:
    """Return the ratings that the records of all ecosystems give a CVE."""
    return db.execute("SELECT rank, score FROM ratings WHERE cve = ?", (cve,)).fetchall()


def exploits(db: Connection, cves: Iterable[str]) -> Iterator[ExploitRecord]:
    """Yield the EPSS scores and KEV entries of the CVEs."""
    for cve in cves:
        for (epss,) in db.execute("SELECT epss FROM exploits WHERE cve = ?", (cve,)):
            yield ExploitRecord(cve, epss)
