"""Damage to a state database: recognizing it, searching for it, and reporting it to the node's other processes.

A report is a small file next to the database, and is named after its generation. It therefore stops applying at the
moment at which a new generation becomes current, and a late report about an old generation has no effect.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

import apsw
import msgspec

from consensus.db import files
from consensus.errors import DECODE_ERRORS, InvalidName, ManifestDamaged, StateDamaged, StateRejected
from consensus.model.names import Digest
from consensus.system import entropy, sqlite

_MAX_DETAIL_CHARACTERS = 200
_TEXT_COLUMNS = (
    "SELECT t.name, group_concat(c.name) FROM sqlite_schema t, pragma_table_info(t.name) c"
    " WHERE t.type = 'table' AND c.type = 'TEXT' GROUP BY t.name"
)

log = logging.getLogger(__name__)


class Damage(msgspec.Struct, frozen=True):
    """Damage that was found in a state database.

    Attributes:
        reason: A clause that describes it.
        is_contained: Whether only the bytes of manifests are affected. Each read verifies those, and applying entries
            does not read them, so the rest of the database can still be used.
    """

    reason: str
    is_contained: bool = False


def verified_manifest(digest: Digest, content: bytes) -> bytes:
    """Return the bytes of a manifest that were read from the database. Every such read must pass through here.

    Raises:
        ManifestDamaged: they do not match the digest.
    """
    if not isinstance(content, bytes) or not digest.matches(content):
        raise ManifestDamaged(f"the manifest {digest} does not match its digest")
    return content


def damage_of(error: BaseException | None) -> Damage | None:
    """Return the damage that an error from a state database shows, or None if the error has another cause."""
    if isinstance(error, StateDamaged):
        return Damage(error.reason, is_contained=isinstance(error, ManifestDamaged))
    if isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return Damage(f"SQLite reports: {_one_clause(str(error))}")
    return None


def find_damage(connection: sqlite.Connection) -> Damage | None:
    """Check the pages of a database, its indexes against their tables, its texts, and the digests of its manifests.

    The time taken is proportional to the size of the database.

    Raises:
        sqlite.Error: the check was interrupted, or failed for a reason other than damage.
    """
    try:
        (result,) = connection.execute("PRAGMA integrity_check(1)").fetchone()
        if result != "ok":
            return Damage(f"the integrity check reports: {_one_clause(result)}")

        _read_all_texts(connection)
        for packed, size_bytes, content in connection.execute("SELECT digest, size_bytes, bytes FROM contents"):
            digest = Digest.from_bytes(packed)
            if len(verified_manifest(digest, content)) != size_bytes:
                return Damage(f"the manifest {digest} does not have its recorded size")
    except InvalidName:
        return Damage("the digest of a manifest is malformed")
    except (ManifestDamaged, sqlite.Error) as error:
        if damage := damage_of(error):
            return damage
        raise
    return None


def _read_all_texts(connection: sqlite.Connection) -> None:
    """Raise apsw.CorruptError if a text is not valid UTF-8, which SQLite's own check accepts."""
    for table, columns in connection.execute(_TEXT_COLUMNS).fetchall():
        for _ in connection.execute(f"SELECT {columns} FROM {table} NOT INDEXED"):  # noqa: S608
            pass


def report_damage(directory: Path, damage: Damage, generation: int | None = None) -> None:
    """Record damage in a generation, by default the current one, unless damage that is as bad is known already.

    Any process may call this. It never raises, and does not sync the report, because lost ones are made again.
    """
    with suppress(OSError):
        path = _current_report(directory)
        if generation is not None and path.name != f"{files.database_name(generation)}{files.DAMAGE_SUFFIX}":
            return
        known = _read(path)
        if known and (damage.is_contained or not known.is_contained):
            return

        log.error("state_damaged", extra={"directory": str(directory), "reason": damage.reason})
        unfinished = path.with_name(f"{path.name}-{entropy.token_bytes(4).hex()}")
        try:
            unfinished.write_bytes(msgspec.json.encode(damage))
            unfinished.replace(path)
        finally:
            unfinished.unlink(missing_ok=True)


def read_damage(directory: Path) -> Damage | None:
    """Return the damage that was reported for the current generation. It is None if the disk cannot be read."""
    try:
        return _read(_current_report(directory))
    except OSError:
        return None


def withdraw_damage(directory: Path) -> None:
    """Remove the report for the current generation, which has passed `find_damage`. Raises OSError on failure."""
    _current_report(directory).unlink(missing_ok=True)


def _current_report(directory: Path) -> Path:
    """Return the path of the report. It is named after the CURRENT file if that file is the damaged part."""
    database = None
    with suppress(StateRejected):
        database = files.current(directory)
    return directory / f"{database.name if database else files.CURRENT}{files.DAMAGE_SUFFIX}"


def _read(path: Path) -> Damage | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=Damage)
    except FileNotFoundError:
        return None
    except DECODE_ERRORS:
        return Damage("the details were lost")


def _one_clause(message: str) -> str:
    words = message.removeprefix("*** in database main ***").split()
    return " ".join(word.rstrip(".") for word in words)[:_MAX_DETAIL_CHARACTERS]
