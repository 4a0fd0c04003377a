"""Tests that every SQL statement finds its rows through an index, so that none slows down as the tables grow."""

import ast
import pkgutil
import re
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

from consensus import state
from consensus.db import files
from consensus.db.upgrades import UPGRADES
from consensus.state.read import events
from consensus.system import sqlite
from tests.support.consensus.state_node import create_state

# These tables may be scanned, because they have one row or a small size limit.
BOUNDED_TABLES = {"meta", "staged", "proposers", "lease_holders", "resource_kinds", "webhooks", "usage_sources"}
_STATEMENT = re.compile(r"(?:SELECT|WITH RECURSIVE|DELETE FROM|UPDATE|INSERT) .*", re.DOTALL)
_FIRST_OR_LAST_EVENT = re.compile(r"FROM events ORDER BY cursor( DESC)? LIMIT 1$")


def strings(module: ModuleType) -> Iterator[str]:
    """Yield the global strings, literals and f-strings of a module, without the prefixes that its functions extend."""
    assert module.__file__
    nodes = list(ast.walk(ast.parse(Path(module.__file__).read_text())))
    f_strings = [node for node in nodes if isinstance(node, ast.JoinedStr)]
    pieces = {piece for node in f_strings for piece in node.values}
    texts = {name: text for name, text in vars(module).items() if isinstance(text, str)}
    found = [*texts.values(), *(each.value for each in nodes if isinstance(each, ast.Constant) and each not in pieces)]
    numbers = {name: str(value) for name, value in vars(module).items() if type(value) is int}
    found += ["".join(expand(piece, texts | numbers) for piece in node.values) for node in f_strings]
    yield from (text for text in found if isinstance(text, str) and text != texts.get("_SELECT"))


def expand(piece: ast.expr, texts: dict[str, str]) -> str:
    """Return the text of one piece of an f-string. Any expression other than a global string stays as it is."""
    if isinstance(piece, ast.FormattedValue):
        return texts.get(ast.unparse(piece.value), ast.unparse(piece))
    return str(ast.literal_eval(piece))


def statements() -> list[str]:
    """Return the SQL statements of the state modules, including the ones that are composed from fragments."""
    modules = [import_module(each.name) for each in pkgutil.walk_packages(state.__path__, f"{state.__name__}.")]
    found = {text for module in (*modules, files) for text in strings(module) if _STATEMENT.fullmatch(text)}
    event_rows = (events._ALL_ROWS, events._ROWS_OF_PROJECTS)
    return sorted({text.replace("{rows}", rows) for text in found for rows in event_rows})


def trigger_statements() -> list[str]:
    """Return the statements inside the triggers of all cluster versions, with parameters for the changed row."""
    triggers = [each for upgrade in UPGRADES.values() for each in upgrade if each.startswith("CREATE TRIGGER")]
    triggers += re.findall(r"CREATE TRIGGER .*?; END", " ".join(files.SCHEMA.split()))
    bodies = [each.partition(" BEGIN ")[2].removesuffix("; END") for each in triggers]
    return [re.sub(r"\b(?:new|old)\.\w+", "?", statement) for body in bodies for statement in body.split("; ")]


STATEMENTS = statements() + trigger_statements()


def parameters(statement: str) -> int:
    numbered = [number for number in range(1, 10) if f"?{number}" in statement]
    return max(numbered, default=0) + len(re.findall(r"\?(?!\d)", statement))


@pytest.fixture(scope="module")
def empty(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sqlite.Connection]:
    connection = files.open_reader(create_state(tmp_path_factory.mktemp("plans") / "state", "cluster"))
    yield connection
    connection.close()


def query_plan(connection: sqlite.Connection, statement: str) -> list[str]:
    complete = f"{statement} (?, ?, ?)" if statement.endswith("IN") else statement
    rows = connection.execute(f"EXPLAIN QUERY PLAN {complete}", [0] * parameters(complete))
    # Newer versions of SQLite turn an EXISTS into a join, and label the same search differently.
    return [line.replace(" EXISTS USING ", " USING ") for *_, line in rows]


def test_sql_statements_are_found() -> None:
    assert len(statements()) > 160
    assert any("FROM quotas q" in statement for statement in statements())  # This one is in a sub-package.
    assert len(trigger_statements()) >= 8


@pytest.mark.e2e
@pytest.mark.parametrize("statement", STATEMENTS)
def test_statement_does_not_scan_an_unbounded_table(empty: sqlite.Connection, statement: str) -> None:
    plan = query_plan(empty, statement)
    scanned = {line.split()[1] for line in plan if line.startswith("SCAN ") and line != "SCAN CONSTANT ROW"}
    # A recursive query or a subquery scans its own rows, whose number it limits.
    own_rows = {*re.findall(r"FROM (?:tree|related) (\w)", statement), *(each for each in scanned if each[0] == "(")}
    own_rows |= {"json_each"} if "json_each(?" in statement else set()  # The values of a parameter.
    one_row = {"events"} if _FIRST_OR_LAST_EVENT.search(statement) else set()
    assert scanned <= BOUNDED_TABLES | own_rows | one_row, plan
    assert scanned - one_row or not any("TEMP B-TREE" in line for line in plan), plan
    assert not any("AUTOMATIC" in line for line in plan), plan


@pytest.mark.parametrize(
    ("fragment", "search"),
    [
        (
            "FROM events WHERE repository = ? AND tag = ?",
            "events_by_tag (repository=? AND tag=? AND rowid>? AND rowid<?)",
        ),
        ("previous, min(cursor) FROM events", "events_by_tag (repository=?"),
        ("min(cursor) FROM events WHERE cursor > ?", "PRIMARY KEY (rowid>?)"),
        ("DELETE FROM events", "PRIMARY KEY (rowid<?)"),
        ("m.content > ?2", "manifests_by_repository (repository=? AND content>?)"),
        ("m.content > ?2", "tags_by_content (repository=? AND content=?)"),
        ("t.name > ?", "PRIMARY KEY (repository=? AND name>?)"),
        ("FROM deleted_manifests WHERE time_ms", "deleted_manifests_by_time (time_ms<?)"),
        ("deleted_manifest_blobs WHERE content", "deleted_manifest_blobs_by_content (content=? AND repository=?)"),
        ("FROM deleted_manifest_blobs d CROSS", "deleted_manifest_blobs_by_content (content=? AND repository=?)"),
        ("FROM manifest_blobs WHERE content", "manifest_blobs_by_content (content=? AND repository=?)"),
        ("UNION ALL SELECT b.size_bytes", "manifest_blobs_by_content (content=? AND repository=?)"),
        ("UNION ALL SELECT b.size_bytes", "SEARCH k USING PRIMARY KEY (content=? AND repository=?)"),
        ("FROM manifest_children WHERE content", "PRIMARY KEY (content=? AND repository=?)"),
        ("FROM tags WHERE repository = ? AND content", "tags_by_content (repository=? AND content=?)"),
        ("AND k.child = ?", "manifest_children_by_child (repository=? AND child=?)"),
        ("FROM manifest_children g", "SEARCH g USING PRIMARY KEY (content=? AND repository=?)"),
        ("k LEFT JOIN contents", "SEARCH k USING PRIMARY KEY (content=? AND repository=?)"),
        ("AND manifests > 0 ORDER BY", "repositories_with_manifests (name>?"),
        ("UPDATE quota_items", "quota_items USING PRIMARY KEY (quota=? AND item=?)"),
        ("DELETE FROM quota_items WHERE quota = ? AND item = ?", "quota_items USING PRIMARY KEY (quota=? AND item=?)"),
        ("SELECT quota FROM repositories WHERE id", "repositories USING INTEGER PRIMARY KEY (rowid=?)"),
        ("FROM deleted_attachments", "PRIMARY KEY (content=? AND repository=?"),
        ("WHERE repository = ? AND child = ?", "manifest_children_by_child (repository=? AND child=?)"),
        ("UPDATE manifests SET", "PRIMARY KEY (content=? AND repository=?)"),
        ("name < ?2 || '/'", "PRIMARY KEY (repository=? AND name>? AND name<?)"),
        ("tag < ?2 || '/'", "events_by_tag (repository=? AND tag>? AND tag<?)"),
    ],
)
def test_statement_uses_its_most_selective_index(empty: sqlite.Connection, fragment: str, search: str) -> None:
    """A search by a shorter key is not reported as a scan, but it can still read a whole repository or table."""
    plans = ["\n".join(query_plan(empty, statement)) for statement in STATEMENTS if fragment in statement]
    assert plans
    for plan in plans:
        assert search in plan
