"""An MkDocs hook that generates the reference for the CLI, configuration, metrics, resource kinds and management API.

It replaces each `<!-- generated: NAME -->` line of a page with the output of `GENERATORS[NAME]`. The module does not
import MkDocs, so the tests and the type checker can load it without the documentation tools.
"""

from __future__ import annotations

import html
import inspect
import json
import re
from collections.abc import Callable, Iterator

import click

from consensus.version import INITIAL_CLUSTER_VERSION
from node.access import Action
from node.cli.config import key_description
from node.cli.main import cli
from node.config.editing import format_toml
from node.config.loader import describe_accepted_values, key_types, section_types
from node.config.schema import Config
from node.features.content.resources.fields import FieldHelp, describe_fields
from node.features.loaded import KINDS, OPERATIONS
from node.gateway.initial_metrics import create_collectors
from node.management.operation import PREFIX
from node.supervisor import reload

HELP_COLUMNS = 88
MARKER = re.compile(r"^<!-- generated: (\w+) -->$", re.MULTILINE)
ROLELESS = {Action.PUBLIC: "None", Action.CONNECT: "Any login"}


def on_page_markdown(markdown: str, **_: object) -> str:
    """Return a page with its generated parts filled in. MkDocs calls this for every page."""
    return MARKER.sub(lambda match: "\n".join(GENERATORS[match[1]]()), markdown)


def command_contexts(context: click.Context | None = None) -> Iterator[click.Context]:
    """Yield a context for `meridian` and for every command below it, each group before its subcommands."""
    if context is None:
        context = click.Context(cli, info_name="meridian", terminal_width=HELP_COLUMNS, **cli.context_settings)
    yield context
    if isinstance(context.command, click.Group):
        for name in context.command.list_commands(context):
            command = context.command.get_command(context, name)
            if command is not None:
                yield from command_contexts(click.Context(command, context, name, **command.context_settings))


def cli_reference() -> Iterator[str]:
    """Yield one section per command, with its `--help` text."""
    for context in command_contexts():
        heading = "##" if len(context.command_path.split()) <= 2 else "###"
        yield f"{heading} {context.command_path}\n\n```text\n{context.get_help()}\n```\n"


def configuration_reference() -> Iterator[str]:
    """Yield one section per configuration section, with one subsection per key."""
    for section, section_type in section_types().items():
        yield f"## `[{section}]`\n\n{_escape(section_type.__doc__ or '')}\n"
        for key, key_type in key_types(section_type).items():
            yield f"### `{section}.{key}` {{ #{section}.{key} }}\n\n{_escape(key_description(key_type))}\n"
            yield f"- Default: `{format_toml(getattr(getattr(Config(), section), key))}`"
            yield f"- Accepts: {_escape(describe_accepted_values(key, key_type))}"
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


def _escape(text: str) -> str:
    """Escape plain text so that Markdown shows it literally."""
    return re.sub(r"([\\`*\[\]{}|])", r"\\\1", html.escape(text, quote=False))


GENERATORS: dict[str, Callable[[], Iterator[str]]] = {
    "cli": cli_reference,
    "configuration": configuration_reference,
    "kinds": kinds_reference,
    "metrics": metrics_reference,
    "operations": operations_reference,
}
