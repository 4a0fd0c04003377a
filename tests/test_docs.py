"""The documentation matches the code: the generated reference is complete, and the examples are valid."""

from __future__ import annotations

import json
import re
import runpy
import shlex
import subprocess
import sys
import textwrap
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click
import msgspec
import pytest
import yaml

from consensus.model import globs
from consensus.state.read.events import EventType
from consensus.version import MAX_CLUSTER_VERSION
from docs.generate import GENERATED_TEXT, GENERATORS, REFERENCE
from node.cli.main import cli
from node.cli.tree import visible_paths
from node.config.schema import Config
from node.config.unit_fields import convert_with_units
from node.errors import InvalidRequest
from node.features.content.history.events import EventRecord
from node.features.loaded import KINDS, OPERATIONS
from node.management.operation import PREFIX
from node.resources.validation import is_secret_reference, validate
from node.schemas.resources import ResourceDocument

ROOT = Path(__file__).parent.parent
PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
FEATURE_GUIDE = ROOT / "docs/contributing/add-a-feature.md"  # It defines a kind of its own, and has its own test.
CODE_BLOCK = re.compile(r"^( *)```(\w*)\n(.*?)^\1```$", re.MULTILINE | re.DOTALL)
HERE_DOCUMENT = re.compile(r"\.yaml <<'EOF'\n(.*?)^EOF$", re.MULTILINE | re.DOTALL)
SOURCE_SUFFIXES = {".py", ".html", ".md", ".yaml", ".yml", ".json", ".txt", ".sh", ".tf", ".tftpl", ".service"}
# A command in inline code or after a path, up to the first quote, placeholder or shell operator.
MENTIONED_COMMAND = re.compile(r"(?:`|<code>|\(BIN\)/)meridian\s+([a-z][\w\s:/@=.-]*)")
# `meridian` at the start of a line or after a shell operator, up to the next operator or comment.
COMMAND_LINE = re.compile(
    r"(?:^|[|;&(])\s*(?:\w+=\S+\s+|sudo\s+)*(?:\.venv/bin/)?meridian ((?:'[^'\n]*'|[^|;&#<>)\n])*)"
)


def _reference(name: str) -> str:
    return (REFERENCE / f"{name}.md").read_text("utf-8")


def _handwritten(page: Path) -> str:
    return GENERATED_TEXT.sub("", page.read_text("utf-8"))


def _code_blocks(markdown: str) -> list[tuple[str, str]]:
    """Return the language and the text of each fenced code block."""
    return [(language, textwrap.dedent(text)) for _, language, text in CODE_BLOCK.findall(markdown)]


def _command_lines(markdown: str) -> Iterator[str]:
    """Yield the arguments of each `meridian` command in the code blocks. In a console block, output is skipped."""
    for language, text in _code_blocks(markdown):
        for line in text.replace("\\\n", " ").splitlines():
            if language != "console" or line.startswith("$ "):
                yield from COMMAND_LINE.findall(line.removeprefix("$ "))


def _resource_examples(markdown: str) -> Iterator[object]:
    """Yield each document in the YAML code blocks, and in the here-documents that write YAML files."""
    for language, text in _code_blocks(markdown):
        for source in [text] if language == "yaml" else HERE_DOCUMENT.findall(text):
            yield from yaml.safe_load_all(source)


def _resource_error(example: object) -> str | None:
    """Return the reason why a cluster would reject a resource document, or None if it is valid."""
    try:
        document = msgspec.convert(example, ResourceDocument)
        kinds = {kind.name: kind for kind in KINDS}
        for field in kinds[document.kind].secret_fields if document.kind in kinds else ():
            if is_secret_reference(document.spec.get(field)):  # The CLI replaces it.
                document.spec[field] = "the value of the secret"
        validate(document, kinds, MAX_CLUSTER_VERSION)
    except (msgspec.ValidationError, InvalidRequest) as error:
        return str(error)
    return None


def _table_keys(markdown: str, heading: str) -> list[str]:
    """Return the names in backticks in the first column of the table under a heading."""
    section = markdown.partition(f"# {heading}\n")[2].partition("\n#")[0]
    cells = re.findall(r"^\| (`.+?`) \|", section, re.MULTILINE)
    return re.findall(r"`(.+?)`", " ".join(cells))


def _usage_error(arguments: str) -> str | None:
    """Return the first unknown subcommand or option in a `meridian` command line, or None if there is none."""
    context = click.Context(cli, **cli.context_settings)
    for word in shlex.split(arguments.partition(" -- ")[0]):
        command = context.command
        if word.startswith("-") and word != "-":
            options = [name for param in command.get_params(context) for name in (*param.opts, *param.secondary_opts)]
            if word.partition("=")[0] not in options:
                return f"unknown option {word}"
        elif isinstance(command, click.Group):
            subcommand = command.get_command(context, word)
            if subcommand is None:
                return f"unknown command {word}"
            context = click.Context(subcommand, context)
    return None


def _declared_metrics() -> set[str]:
    text = "".join(file.read_text() for file in (ROOT / "node").rglob("*metrics.py"))
    return set(re.findall(r'"(meridian_\w+)"', text))


@pytest.mark.e2e
def test_generated_pages_are_current_on_any_machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    size = 37  # No usual machine has this many cores, or a terminal with this many columns.
    monkeypatch.setenv("COLUMNS", str(size))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    pages = {page.name: page.read_text("utf-8") for page in REFERENCE.glob("*.md")}

    generated = [name for text in pages.values() for _, name, _ in GENERATED_TEXT.findall(text)]
    assert sorted(generated) == sorted(GENERATORS)

    # A new process is needed, because defaults are computed on import, and click caches each command's help option.
    script = f"""
import os, sys
os.sched_getaffinity = lambda _: set(range({size}))
sys.path.insert(0, {str(REFERENCE.parents[1])!r})
from docs.generate import REFERENCE, regenerate
for page in REFERENCE.glob("*.md"):
    text = page.read_text("utf-8")
    if regenerate(text) != text:
        print(page.name)
"""
    outdated = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not outdated, "run `make docs-reference`, and commit the result"


def test_cli_reference_has_every_command() -> None:
    documented = re.findall(r"^#+ (meridian.*)$", _reference("cli"), re.MULTILINE)
    assert documented == ["meridian", *(f"meridian {path}" for path in visible_paths(cli, click.Context(cli)))]
    assert {"meridian lab up", "meridian image pin create"} <= set(documented)


def test_configuration_reference_has_every_key() -> None:
    documented = re.findall(r"^### `(.+)`", _reference("configuration"), re.MULTILINE)
    fields = [f"{name}.{key}" for name, keys in msgspec.to_builtins(Config()).items() for key in keys]
    learned = ("cluster.id", "cluster.members")  # These come from the data directory.
    assert documented == [field for field in fields if field not in learned]


def test_metrics_reference_has_every_metric() -> None:
    assert set(re.findall(r"^\| `(\w+)`", _reference("metrics"), re.MULTILINE)) == _declared_metrics()


def test_management_api_reference_has_every_operation() -> None:
    documented = _table_keys(_reference("management-api"), "Operations")
    assert sorted(documented) == sorted(f"{each.method} {each.path.removeprefix(PREFIX)}" for each in OPERATIONS)


def test_resources_reference_has_every_field() -> None:
    page = _reference("resources")
    assert sorted(_table_keys(page, "Document format")) == sorted(ResourceDocument.__struct_fields__)
    for kind in KINDS:
        assert _table_keys(page, kind.name) == list(kind.schema["properties"])


def test_glob_examples_are_correct() -> None:
    examples = re.findall(r"\| `(\S+)` \| `(\S+)` \| `(\S+)` \|$", _reference("resources"), re.MULTILINE)
    assert examples
    for pattern, matching, other in examples:
        assert globs.matches((pattern,), matching)
        assert not globs.matches((pattern,), other)


def test_events_reference_has_every_type_and_field() -> None:
    page = _reference("events")
    assert _table_keys(page, "Types") == list(EventType)
    assert _table_keys(page, "Fields") == list(EventRecord.__struct_fields__)


def test_documented_hash_function_reproduces_the_hash_of_a_recorded_event(tmp_path: Path) -> None:
    blocks = dict(reversed([*_code_blocks(_reference("events"))]))  # The first block in each language.
    script = tmp_path / "example.py"
    script.write_text(blocks["python"])
    first_event = json.loads(blocks["json"])
    assert runpy.run_path(str(script))["event_hash"]("00" * 32, first_event) == first_event["hash"]


def test_guides_name_only_existing_metrics() -> None:
    text = "\n".join(page.read_text() for page in PAGES if page.parent.name in {"how-to", "reference"})
    assert set(re.findall(r"`(meridian_\w+)", text)) <= _declared_metrics()


def test_toml_examples_in_guides_are_valid_configurations() -> None:
    text = "\n".join(page.read_text() for page in PAGES if page.parent.name in {"how-to", "reference"})
    examples = [tomllib.loads(block) for language, block in _code_blocks(text) if language == "toml"]
    assert examples
    for example in examples:
        convert_with_units(example, Config)


def test_resource_examples_are_valid() -> None:
    pages = [page for page in PAGES if page != FEATURE_GUIDE]
    examples = [(page.relative_to(ROOT), each) for page in pages for each in _resource_examples(page.read_text())]
    assert examples
    assert not [f"{page}: {example}: {error}" for page, example in examples if (error := _resource_error(example))]


@pytest.mark.parametrize(
    ("markdown", "valid"),
    [
        (
            "```yaml\n{kind: ClusterSettings, name: default, spec: {}}\n---\n{kind: X, name: x, spec: {}}\n```",
            [True, False],
        ),
        ("1. Write:\n\n    ```yaml\n    {kind: ClusterSettings, name: default, spec: {held: true}}\n    ```", [False]),
        ("```sh\ncat > a.yaml <<'EOF'\n{kind: ClusterSettings, spec: {}}\nEOF\n```", [False]),
    ],
)
def test_resource_check_on_examples(markdown: str, valid: list[bool]) -> None:
    assert [_resource_error(example) is None for example in _resource_examples(markdown)] == valid


def test_commands_in_prose_messages_and_alerts_exist() -> None:
    files = [*PAGES, ROOT / "ARCHITECTURE.md", ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", ROOT / "Makefile"]
    for package in ("consensus", "replication", "node", "chaos", "deploy"):
        files += [file for file in (ROOT / package).rglob("*") if file.suffix in SOURCE_SUFFIXES]

    errors = []
    for file in sorted(set(files) - {FEATURE_GUIDE}):
        text = re.sub(r'"\n *f?"', "", file.read_text())  # This joins the parts of a long string literal.
        for arguments in MENTIONED_COMMAND.findall(text):
            error = _usage_error(arguments.partition("\n\t")[0])  # A tab starts the next command of a recipe.
            if error:
                errors.append(f"{file.relative_to(ROOT)}: meridian {arguments}: {error}")
    assert errors == []


def test_examples_in_the_help_exist() -> None:
    lines = re.findall(r"^ {4}meridian ([^|>\\\n]*)", _reference("cli"), re.MULTILINE)
    assert len(lines) > 100
    assert not [f"meridian {line}: {error}" for line in lines if (error := _usage_error(line.partition("  ")[0]))]


def test_example_commands_exist() -> None:
    lines = [(page.relative_to(ROOT), line) for page in PAGES for line in _command_lines(_handwritten(page))]
    assert lines
    own_command = (FEATURE_GUIDE.relative_to(ROOT), "announcements")  # The guide adds it, and its test runs it.
    lines = [entry for entry in lines if entry != own_command]
    assert not [f"{page}: meridian {line}: {error}" for page, line in lines if (error := _usage_error(line))]


@pytest.mark.parametrize(
    ("markdown", "errors"),
    [
        ("```sh\nmeridian image why x\n```", ["unknown command why"]),
        ("```\nA=1 .venv/bin/meridian admin node-status \\\n  --all\n```", ["unknown option --all"]),
        ("1. Run:\n\n    ```sh\n    cat f | meridian policy set -\n    ```", ["unknown command policy"]),
        ("```console\n$ meridian version --json | jq -r .\nmeridian 0.1.0\n```", [None]),
        ("```sh\nmeridian lab run eu -- curl -s x\n```", [None]),
    ],
)
def test_command_check_on_examples(markdown: str, errors: list[str | None]) -> None:
    assert [_usage_error(line) for line in _command_lines(markdown)] == errors
