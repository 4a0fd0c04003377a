"""Project rules that keep the code easy to read: one step per statement, and SQL only in named queries.

The checks have the same form as those in `test_tidy.py`.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.support.project.sources import PRODUCT, Check, Source, python_files, short_lived_syntax_trees

PACKAGES = (*PRODUCT, "chaos")

SQL = re.compile(
    r"\b(SELECT\s|(INSERT|REPLACE|IGNORE) INTO\b|UPDATE \S+ SET\b|DELETE FROM\b|(CREATE|ALTER|DROP) TABLE\b)"
)
MAY_CONTAIN_SQL = (
    "consensus/",
    "chaos/simulation/mutations/",  # These modules patch the source text of consensus.
    "node/cluster/inventory_db.py",  # The inventory is a separate database, which is not replicated.
    "node/features/lifecycle/usage/usage_file.py",  # So is the file of the counts that are not in the log yet.
)


@pytest.fixture(scope="module", autouse=True)
def syntax_trees() -> Iterator[None]:
    with short_lived_syntax_trees():
        yield


def check_dense_code(source: Source) -> Iterator[str]:
    """A statement takes one step, and a variable is named after its value."""
    if source.package not in PACKAGES:
        return

    for node in source.nodes:
        match node:
            case ast.Assign([ast.Tuple(targets), *_], ast.Tuple(values)) if not _is_swap(targets, values):
                yield source.finding(node, "several assignments in one statement")
            case ast.Name("each", ast.Store()) | ast.arg("each"):
                yield source.finding(node, "a variable named `each`")
            case ast.IfExp(body=ast.IfExp()) | ast.IfExp(orelse=ast.IfExp()):
                yield source.finding(node, "nested conditional expressions")
            case ast.Call() if _assigns_in_argument(node):
                yield source.finding(node, "an assignment inside an argument")


def _is_swap(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    names = {ast.unparse(target) for target in targets}
    return any(ast.unparse(value) in names for value in values)


def _assigns_in_argument(call: ast.Call) -> bool:
    arguments = call.args + [keyword.value for keyword in call.keywords]
    return any(isinstance(argument, ast.NamedExpr) for argument in arguments)


def check_sql(source: Source) -> Iterator[str]:
    """Outside consensus, only modules named queries.py contain or run SQL on the replicated state."""
    is_exempt = source.name.endswith("/queries.py") or source.name.startswith(MAY_CONTAIN_SQL)
    if source.package not in PACKAGES or is_exempt:
        return

    for node in source.nodes:
        if _is_sql(node):
            yield source.finding(node, "move the SQL to a named query in queries.py")


def _is_sql(node: ast.AST) -> bool:
    match node:
        case ast.Constant(str(text)):
            return bool(SQL.search(text))
        case ast.JoinedStr(parts):
            template = "".join(str(part.value) if isinstance(part, ast.Constant) else "?" for part in parts)
            return bool(SQL.search(template))
        case ast.Attribute(owner, "query" | "rows"):  # The text of the query may have been imported.
            return ast.unparse(owner).lower().endswith("txn")
    return False


@pytest.mark.parametrize("check", [check_dense_code, check_sql], ids=lambda check: check.__name__)
def test_sources(check: Check) -> None:
    findings = [finding for source in python_files() for finding in check(source)]
    assert not findings, "\n" + "\n".join(findings)


@pytest.mark.parametrize(
    ("code", "problem"),
    [
        ("a, b = 1, 2", "several assignments in one statement"),
        ("[each.size for each in layers]", "a variable named `each`"),
        ("lambda each: each.size", "a variable named `each`"),
        ("1 if a else 2 if b else 3", "nested conditional expressions"),
        ("(1 if a else 2) if b else 3", "nested conditional expressions"),
        ("len(tags := read())", "an assignment inside an argument"),
        ("wait(seconds=(delay := 1))", "an assignment inside an argument"),
    ],
)
def test_dense_code_is_reported(code: str, problem: str) -> None:
    for name in ("consensus/a.py", "replication/a.py", "node/a.py", "chaos/a.py"):
        assert list(check_dense_code(Source(name, code))) == [f"{name}:1: {problem}"]


@pytest.mark.parametrize(
    "code",
    [
        "query = 'SELECT name FROM tags'",
        "connection.execute('INSERT OR IGNORE INTO stores VALUES (?)')",
        "connection.execute(f'UPDATE {table} SET name = ?')",
        "connection.execute('DELETE FROM tags')",
        "txn.rows(queries.OWN_BLOBS)",
        "self._txn.query(text)",
    ],
)
def test_sql_is_reported_outside_queries(code: str) -> None:
    assert list(check_sql(Source("node/a.py", code))) == ["node/a.py:1: move the SQL to a named query in queries.py"]
    assert not list(check_sql(Source("node/registry/queries.py", code)))
    assert not list(check_sql(Source("consensus/a.py", code)))


@pytest.mark.parametrize(
    "code", ["a, b = b, a", "a, b = pair", "if tags := read(): pass", "method = 'DELETE'", "request.query"]
)
def test_ordinary_code_is_accepted(code: str) -> None:
    source = Source("node/a.py", code)
    assert not [*check_dense_code(source), *check_sql(source)]
