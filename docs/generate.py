"""Generates the reference for the CLI, the configuration, the metrics, the resource kinds and the management API.

`make docs-reference` runs this module. In each reference page, it replaces the text between `<!-- generated: NAME -->`
and `<!-- end of generated text -->` with the output of `GENERATORS[NAME]`. The pages are committed, so that output
must not depend on the machine, the terminal or the version of Python.
"""

from __future__ import annotations

import html
import inspect
import json
import re
import textwrap
from collections.abc import Callable, Iterator
from pathlib import Path

import click

from consensus.version import INITIAL_CLUSTER_VERSION
from node.access import Action
from node.cli.config import format_toml, key_description
from node.cli.main import cli
from node.config.loader import describe_accepted_values, key_types, section_types
from node.config.schema import Config
from node.features.content.resources.fields import FieldHelp, describe_fields
from node.features.loaded import KINDS, OPERATIONS
from node.gateway.initial_metrics import create_collectors
from node.management.operation import PREFIX
from node.supervisor import reload

HELP_COLUMNS = 88
PAGE_COLUMNS = 120
REFERENCE = Path(__file__).parent / "reference"
GENERATED_TEXT = re.compile(r"(<!-- generated: (\w+) -->).*?(<!-- end of generated text -->)", re.DOTALL)
NOTICE = "<!-- Do not edit this part. Change the code, and run `make docs-reference`. -->"
ROLELESS = {Action.PUBLIC: "None", Action.CONNECT: "Any login"}
LISTENERS = {
    "address": (
        "The registry, `/token`, `/healthz`, the [management API](management-api.md) and `/ui/`",
        "Tokens or Basic",
    ),
    "admin": ("[Probes](health-checks.md#probes), `/metrics` and `/status`", "None"),
    "raft": ("Raft, between members", "Mutual TLS"),
    "peer_api": ("Blob transfers and joining, between members", "Mutual TLS, or a join token"),
}


def regenerate(markdown: str) -> str:
    """Return a page with its generated parts brought up to date."""
    return GENERATED_TEXT.sub(_generated_part, markdown)


def _generated_part(match: re.Match[str]) -> str:
    start, name, end = match.groups()
    text = "\n".join(GENERATORS[name]()).strip()
    return f"{start}\n{NOTICE}\n\n{text}\n\n{end}"


def command_contexts(context: click.Context | None = None) -> Iterator[click.Context]:
    """Yield a context for `meridian` and for every command below it, each group before its subcommands."""
    if context is None:
        context = click.Context(cli, info_name="meridian", terminal_width=HELP_COLUMNS, **cli.context_settings)
    yield context
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            if command is not None and not command.hidden:
                yield from command_contexts(click.Context(command, context, name, **command.context_settings))


def cli_reference() -> Iterator[str]:
    """Yield one section per command, with its `--help` text but without the pointer to the connection options."""
    for context in command_contexts():
        heading = "##" if len(context.command_path.split()) <= 2 else "###"
        text = context.get_help().removesuffix(context.command.epilog or "").rstrip()
        yield f"{heading} {context.command_path}\n\n```text\n{text}\n```\n"


def configuration_reference() -> Iterator[str]:
    """Yield one section per configuration section, with one subsection per key."""
    for section, section_type in section_types().items():
        yield f"## `[{section}]`\n\n{_paragraph(section_type.__doc__ or '')}\n"
        for key, key_type in key_types(section_type).items():
            yield f"### `{section}.{key}`\n\n{_paragraph(key_description(key_type))}\n"
            yield f"- Default: `{format_toml(getattr(getattr(Config(), section), key))}`"
            yield _paragraph(f"- Accepts: {describe_accepted_values(key, key_type)}", indent="  ")
            yield f"- Environment variable: `MERIDIAN_{section.upper()}_{key.upper()}`"
            yield f"- To apply a change: {_reload_behaviour(reload.RESTARTS[section][key])}\n"


def metrics_reference() -> Iterator[str]:
    """Yield a table of all metrics, sorted by name."""
    yield "| Metric | Type | Description |\n| --- | --- | --- |"
    for metric in sorted(create_collectors(), key=lambda collector: collector.describe()[0].name):
        [family] = metric.describe()
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = ", ".join(f"`{label}`" for label in metric._labelnames)  # The library has no public accessor.
        description = _escape(family.documentation) + (f"<br>Labels: {labels}" if labels else "")
        yield f"| `{name}` | {family.type} | {description} |"


def kinds_reference() -> Iterator[str]:
    """Yield one section per resource kind, with a table of its fields."""
    for kind in sorted(KINDS, key=lambda kind: kind.name):
        count = "at most one, named `default`" if kind.singleton else f"at most {kind.max_count:,}"
        yield f"### {kind.name}\n\n{inspect.getdoc(kind.spec_type)}\n"
        requirement = f"This kind needs cluster version {kind.since}. " if kind.since > INITIAL_CLUSTER_VERSION else ""
        yield f"{requirement}A cluster can have {count}.\n"
        yield "| Field | Default | Description |\n| --- | --- | --- |"
        yield from _field_rows(describe_fields(kind.schema))
        yield ""


def project_limits_reference() -> Iterator[str]:
    """Yield a table of the number of resources of each kind that a project can have."""
    yield "| Kind | Limit |\n| --- | ---: |"
    for kind in sorted(KINDS, key=lambda kind: kind.name):
        if kind.max_per_project:
            yield f"| `{kind.name}` | {kind.max_per_project:,} |"


def listeners_reference() -> Iterator[str]:
    """Yield a table of the addresses on which a node listens."""
    yield "| Listener | Default | Serves | Authentication |\n| --- | --- | --- | --- |"
    for key, (purpose, authentication) in LISTENERS.items():
        yield f"| `listen.{key}` | `{getattr(Config().listen, key)}` | {purpose} | {authentication} |"


def operations_reference() -> Iterator[str]:
    """Yield a table of all operations of the management API, sorted by path."""
    yield "| Request | Permission | Description |\n| --- | --- | --- |"
    for operation in sorted(OPERATIONS, key=lambda operation: operation.path):
        summary = (inspect.getdoc(operation.handler) or "").partition("\n")[0]
        fields = [name for name in operation.request_type.__struct_fields__ if name not in operation.path_parameters]
        names = ", ".join(f"`{name}`" for name in fields)
        details = f"<br>{'Body' if operation.has_body else 'Query'}: {names}" if fields else ""
        permission = ROLELESS.get(operation.permission, f"`{operation.permission}`")
        permission += f", or `{operation.delegated}` on some repositories" if operation.delegated else ""
        yield f"| `{operation.method} {operation.path.removeprefix(PREFIX)}` | {permission} | {summary}{details} |"


def _field_rows(fields: list[FieldHelp]) -> Iterator[str]:
    for field in fields:
        default = "required" if field.required else f"`{json.dumps(field.default)}`"
        sentences = [field.description, f"Accepts {field.accepts}."]
        sentences += ["This field is secret."] if field.secret else []
        sentences += [f"It needs cluster version {field.since}."] if field.since else []
        yield f"| `{field.name}` | {default} | {' '.join(sentences).strip()} |"


def _reload_behaviour(restarts: frozenset[str]) -> str:
    if restarts == reload.NODE:
        return "restart the node"
    processes = [{"metadata": "the metadata server"}.get(name, f"the {name}") for name in sorted(restarts)]
    return f"reload, which also restarts {' and '.join(processes)}" if processes else "reload"


def _paragraph(text: str, indent: str = "") -> str:
    """Escape and wrap plain text."""
    line = _escape(" ".join(text.split()))
    return textwrap.fill(line, PAGE_COLUMNS, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def _escape(text: str) -> str:
    """Escape plain text so that Markdown shows it literally."""
    return re.sub(r"([\\`*\[\]{}|])", r"\\\1", html.escape(text, quote=False))


GENERATORS: dict[str, Callable[[], Iterator[str]]] = {
    "cli": cli_reference,
    "configuration": configuration_reference,
    "kinds": kinds_reference,
    "listeners": listeners_reference,
    "metrics": metrics_reference,
    "operations": operations_reference,
    "project_limits": project_limits_reference,
}


if __name__ == "__main__":
    for page in REFERENCE.glob("*.md"):
        page.write_text(regenerate(page.read_text("utf-8")), "utf-8")
