"""An index that follows the changes to resources always equals one that is built from scratch."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from pathlib import Path

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from consensus.db import files
from consensus.log.port import Entry
from consensus.model import globs
from consensus.model.resource_index import ResourceIndex, StoredResource
from consensus.model.rules import TAG_RULE_KIND, TagRule, TagRules
from consensus.state.apply.context import ApplyContext
from consensus.state.apply.resources import write_resources
from consensus.state.commands.base import Command, Envelope
from consensus.state.commands.codec import encode
from consensus.state.commands.resources import ResourceWrite, WriteResources
from consensus.state.read.resources import list_resources
from consensus.state.read.view import ReadTxn
from tests.support.consensus.state_node import StateNode, put, snapshot_of
from tests.support.seeds import examples

NAMES = ("one", "two", "r/one", "r/two", "s/one", "r/nested/one")
GLOBS = ("**", "r", "r/**", "r/*", "r*", "s/app", "*/app", "r/?pp", "**/app")
REPOSITORIES = ("r", "r/app", "r/a/app", "rs/app", "s/app", "app")

SPECS = st.lists(st.sampled_from(GLOBS), min_size=1, max_size=3).map(
    lambda repositories: msgspec.json.encode({"repositories": repositories, "immutable": ["*"]})
)
WRITES = st.dictionaries(st.sampled_from(NAMES), st.none() | SPECS, min_size=1, max_size=3).map(
    lambda specs: WriteResources(tuple(ResourceWrite(TAG_RULE_KIND, *write) for write in specs.items()))
)
# A push that moves the tag is rolled back if a rule protects it.
PUSHES = st.sampled_from([put(b"first", "v1"), put(b"second", "v1")])
COMMANDS = st.one_of(WRITES, WRITES, PUSHES)
STEPS = st.tuples(st.lists(COMMANDS, min_size=1, max_size=3), st.sampled_from(["apply", "apply", "fail", "snapshot"]))


@pytest.fixture
def node(tmp_path: Path) -> Iterator[StateNode]:
    with closing(StateNode(tmp_path / "state")) as node:
        yield node


def entries_for(node: StateNode, commands: list[Command]) -> list[Entry]:
    numbered = enumerate(commands, node.state.applied + 1)
    return [Entry(index, encode(Envelope(1, index, index - 1, 1, command))) for index, command in numbered]


def apply_context(node: StateNode) -> ApplyContext:
    """Return a context with the connection and the cache of the state machine."""
    connection = node.state._connection
    return ApplyContext(connection, files.read_meta(connection), node.state._compiled)


def check_rules(rules: TagRules, stored: list[StoredResource]) -> None:
    expected = {resource.name: msgspec.json.decode(resource.spec, type=TagRule) for resource in stored}
    assert list(rules.all.items()) == list(expected.items())
    for repository in REPOSITORIES:
        selected = [(name, rule) for name, rule in expected.items() if globs.matches(rule.repositories, repository)]
        assert list(rules.of(repository).items()) == selected
    for project in ("", "r", "s", "r/nested"):
        names = [name for name in expected if name.rpartition("/")[0] == project]
        assert list(rules.in_project(project)) == names


def read_stored(node: StateNode) -> list[StoredResource]:
    return node.views.read_blocking(lambda txn: list_resources(txn, TAG_RULE_KIND))


@pytest.mark.slow
@settings(max_examples=examples(40))
@given(st.lists(st.tuples(STEPS, st.booleans()), max_size=10))
def test_updated_index_equals_a_fresh_one(steps: list[tuple[tuple[list[Command], str], bool]]) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(StateNode(Path(directory, "node"))) as node,
        closing(StateNode(Path(directory, "leader"))) as leader,
    ):
        earlier: list[tuple[TagRules, list[StoredResource]]] = []
        for (commands, how), is_checked in steps:
            entries = entries_for(node, commands)
            if how == "fail":  # An entry that is out of order makes the whole transaction roll back.
                with suppress(ValueError):
                    node.state.apply([*entries, entries[0]])
            else:
                leader.state.apply(entries)
            if how == "apply":
                node.state.apply(entries)
            elif how == "snapshot":
                node.state.install(snapshot_of(leader.state, Path(directory, f"snapshot-{entries[0].index}")))

            if is_checked:
                earlier.append((node.views.read_blocking(ReadTxn.rules), read_stored(leader)))
                earlier.append((apply_context(node).rules(), read_stored(leader)))

        assert node.state.hash() == leader.state.hash()
        for rules, stored in earlier:  # Later changes have not affected them.
            check_rules(rules, stored)


def rule(name: str, glob: str | None) -> WriteResources:
    spec = msgspec.json.encode({"repositories": [glob], "immutable": ["*"]}) if glob else None
    return WriteResources((ResourceWrite(TAG_RULE_KIND, name, spec),))


def test_changes_of_an_unfinished_entry_are_not_cached(node: StateNode) -> None:
    node.apply(rule("r/one", "r/**"))
    ctx = apply_context(node)
    ctx.index = node.state.applied + 1
    ctx.write("SAVEPOINT command")
    write_resources(ctx, rule("r/undone", "r/**"))
    assert list(ctx.rules().all) == ["r/one", "r/undone"]

    ctx.write("ROLLBACK TO command")
    write_resources(ctx, rule("r/two", "r/**"))
    assert list(ctx.rules().all) == ["r/one", "r/two"]
    ctx.write("RELEASE command")


def test_change_reads_and_decodes_nothing_of_other_projects(node: StateNode) -> None:
    decoded: list[str] = []

    def decode(stored: StoredResource) -> bytes:
        decoded.append(stored.name)
        return stored.spec

    def update() -> tuple[Mapping[str, bytes], int]:
        """Return the resources of one project, and the number of steps that SQLite needed."""
        steps: list[None] = []
        with node.views.snapshot() as txn:
            txn._connection.set_progress_handler(lambda: bool(steps.append(None)), 1)
            index = txn.indexed(empty)
            txn._connection.set_progress_handler(None, 1)
        return index.in_project("p7"), len(steps)

    empty = ResourceIndex("Toy", decode)
    node.apply(WriteResources(tuple(ResourceWrite("Toy", f"p{number}/toy", b"1") for number in range(1000))))
    before, all_steps = update()
    decoded.clear()
    node.apply(WriteResources((ResourceWrite("Toy", "p1/toy", None), ResourceWrite("Toy", "p2/toy", b"2"))))
    after, steps = update()
    assert decoded == ["p2/toy"]
    assert after is before
    assert steps < all_steps / 20
