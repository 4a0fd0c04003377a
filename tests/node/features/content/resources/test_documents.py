"""Tests for reading resource documents, and for the file, line and field in their errors."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.features.content.resources import documents
from node.features.content.resources.documents import InvalidDocuments, SourceDocument, read_documents

HEAD = "kind: Quota\nname: a\nspec:\n"
BOMB = "  a0: &a0 " + "x" * 1000 + "\n" + "".join(f"  a{n + 1}: &a{n + 1} [{f'*a{n}, ' * 50}]\n" for n in range(9))
CHAIN = "  a0: &a0 []\n" + "".join(f"  a{n + 1}: &a{n + 1} [*a{n}]\n" for n in range(40))


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def read(content: str | bytes) -> list[SourceDocument]:
    Path("f.yaml").write_bytes(content.encode() if isinstance(content, str) else content)
    return read_documents([Path("f.yaml")])


def errors(content: str | bytes) -> tuple[str, ...]:
    with pytest.raises(InvalidDocuments) as raised:
        read(content)
    return raised.value.args


@pytest.mark.parametrize(
    ("spec", "line", "message"),
    [
        ("  a: [hunter2\n  b: 1\n", 5, "invalid YAML: expected ',' or ']', but got ':' (while parsing a flow sequence"),
        ("  a: 1\n\tb: 2\n", 5, "invalid YAML: found character '\\t'"),
        ("  a: *nowhere\n", 4, "invalid YAML: found undefined alias"),
        ('  a: "\\UFFFFFFFF"\n', 4, "invalid YAML: an escape"),
        ("  a: \x00\n", 4, "invalid YAML: unprintable character"),
        ('  a: "\\ud800"\n', 4, "spec.a: expected valid Unicode"),
        ("  a: 1\n  b: 2\n  a: hunter2\n", 6, "spec.a: duplicate key"),
        ("  a: 1\n  7: 2\n", 5, "spec: a key must be a string"),
        ("  [a]: 2\n", 4, "spec: a key must be a string"),
        ("  a: !env hunter2\n", 4, "spec.a: unsupported tag '!env'"),
        ("  a: !!python/object/apply:os.getpid []\n", 4, "spec.a: unsupported tag '!!python/object/apply:os.getpid'"),
        ("  a: !!bool hunter2\n", 4, "spec.a: expected a bool"),
        ("  a:\n  - 1\n  - .nan\n", 6, "spec.a[1]: expected a finite number"),
        ("  a: 010\n", 4, "spec.a: ambiguous number"),
        ("  a: 1:30\n", 4, "spec.a: ambiguous number"),
        ("  a: -.inf\n", 4, "spec.a: expected a finite number"),
        (f"  a: {'9' * 5000}\n", 4, "spec.a: expected a finite number"),
        ("  <<: 1\n", 4, "spec: << needs a mapping"),
        ("  a: &a\n    b: *a\n", 5, "spec.a.b: an alias refers to a node that contains it"),
        ("  a: " + "[" * 100_000, 4, "nested more than 32 levels deep"),
        (CHAIN, 4, "nested more than 32 levels deep"),
        (BOMB, 4, "with its aliases expanded"),
        ("  a: 1\n#" + "x" * documents.MAX_FILE_BYTES, 5, "the file exceeds the limit"),
        ("  a: 1\n---\nhunter2\n", 6, "expected a mapping with the keys kind, name and spec"),
    ],
    ids=lambda value: str(value)[:24],
)
def test_malformed_input_is_reported_with_its_line(spec: str, line: int, message: str) -> None:
    (error,) = errors(HEAD + spec)
    assert error.startswith(f"f.yaml:{line}: ")
    assert message in error
    assert "hunter2" not in error


def test_invalid_utf8_is_reported_with_its_line() -> None:
    assert errors(b"kind: Quota\nname: \xff\n") == ("f.yaml: line 2 is not UTF-8 text: save it as UTF-8",)


def test_too_many_documents_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "MAX_DOCUMENTS", 2)
    assert errors("- {kind: A, name: a, spec: {}}\n" * 3) == ("f.yaml:3: the input has more than 2 documents",)


def test_every_document_without_the_form_of_a_resource_is_reported() -> None:
    assert errors("kind: A\nname: a\nspecs: {}\n---\nkind: A\nspec: {}\n---\nkind: A\nname: a b\nspec: {}\n") == (
        "f.yaml:3: specs: unknown field; did you mean spec?",
        "f.yaml:5: name: this field is required",
        'f.yaml:9: name: expected a value such as team-releases; use only letters, digits, ".", "_" and "-", and start '
        "with a letter or a digit",
    )


@pytest.mark.parametrize(
    ("field", "line"),
    [("", 2), ("name", 3), ("spec", 4), ("spec.a", 5), ("spec.a[1]", 7), ("spec.a[1].c", 8), ("spec.a[9]", 5)]
    + [("spec.a.b", 9), ("spec.ab", 4), ("version", 2)],
)
def test_field_is_mapped_to_its_line_or_the_enclosing_one(field: str, line: int) -> None:
    (document,) = read(f"---\n{HEAD}  a:\n  - x\n  - b: 1\n    c: 2\n  a.b: 3\n")
    assert document.error(field, "bad") == f"f.yaml:{line}: {field + ': ' if field else ''}bad"


def test_timestamps_stay_strings_and_aliases_and_merges_are_expanded() -> None:
    (document,) = read(f"\ufeff{HEAD}  a: &a {{at: 2030-01-31, n: 1}}\n  b: {{n: 2, <<: *a}}\n  c: [1e3, =, ~, true]\n")
    at = {"at": "2030-01-31"}
    assert document.resource.spec == {"a": {**at, "n": 1}, "b": {**at, "n": 2}, "c": ["1e3", "=", None, True]}


def test_json_may_be_a_list_with_tabs_exponents_and_surrogate_pairs() -> None:
    spec = {"slo": 1e-05, "text": "\U0001f600\t1e3", "quoted": "1e3"}
    found = read(json.dumps([{"kind": "A", "name": name, "spec": spec} for name in "ab"], indent="\t"))
    assert [(each.resource.name, each.resource.spec) for each in found] == [("a", spec), ("b", spec)]


@pytest.mark.parametrize("content", ["", "# comment\n", "---\n---\n", "null", "[]"])
def test_empty_input_has_no_documents(content: str) -> None:
    assert read(content) == []


def test_directory_is_read_recursively_in_sorted_order() -> None:
    for name in ("z.yml", "b/c.json", "a.yaml", "notes.txt", ".hidden.yaml", ".git/d.yaml"):
        Path("d", name).parent.mkdir(parents=True, exist_ok=True)
        Path("d", name).write_text('{"kind": "A", "name": "a", "spec": {}}')
    Path("d/b/cycle").symlink_to("..")
    assert [each.file for each in read_documents([Path("d")])] == ["d/a.yaml", "d/b/c.json", "d/z.yml"]


FRAGMENTS = [*"\n :-?[]{},'\"\\|>#%=1a", "  a: ", "&a ", "*a", "<<: ", "---\n", "!!int ", "!!float ", "!!map ", "0x"]


@given(st.lists(st.sampled_from(FRAGMENTS), max_size=12))
def test_any_input_is_read_or_rejected_with_a_line(fragments: list[str]) -> None:
    reader = documents._Reader()
    reader.read("f", (HEAD + "".join(fragments)).encode())
    assert reader.documents or reader.errors
    assert all(error.split(":")[1].isdigit() for error in reader.errors)
