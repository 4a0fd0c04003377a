"""The `meridian explain` command, which describes the kinds of this build and needs no server."""

from __future__ import annotations

import inspect
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
import yaml

from node.client.options import resource_kinds
from node.client.output import json_option, show_json
from node.errors import NotFound
from node.features.content.resources.fields import FieldHelp, describe_fields
from node.resources.kinds import GROUP_PURPOSES, SINGLETON_NAME, KindGroup, ResourceKind
from node.resources.validation import find_kind, similar_name

EXAMPLES_FILE = Path(__file__).with_name("examples.yaml")
_COLUMNS = 100


def _complete_path(ctx: click.Context, _: click.Parameter, incomplete: str) -> list[str]:
    parent, has_dot, _start = incomplete.rpartition(".")
    with ctx.scope(cleanup=False):
        if has_dot:
            try:
                kind, field = _find(parent)
            except click.UsageError:
                return []
            children = field.fields if field else describe_fields(kind.schema)
            paths = [f"{parent}.{child.name}" for child in children]
        else:
            paths = [kind.name for kind in resource_kinds().public]
    return sorted(path for path in paths if path.lower().startswith(incomplete.lower()))


@click.command("explain")
@click.argument("path", metavar="[KIND[.FIELD]...]", default="", shell_complete=_complete_path)
@json_option
def explain(path: str, as_json: bool) -> None:
    """Describe the fields of a kind of resource.

    Shows the type, the default and the accepted values of each field, and an example for `meridian apply`. Without
    KIND, lists the kinds. The command needs no server, and describes the release of this CLI.

    \b
    Examples:
      meridian explain ResidencyRule
      meridian explain AdmissionPolicy.vulnerabilities.deny_severity
      meridian explain RetentionPolicy --json
    """
    if not path:
        _list_kinds(as_json=as_json)
        return

    kind, field = _find(path)
    if field is None:
        _show_kind(kind, as_json=as_json)
    elif as_json:
        show_json({"kind": kind.name, **msgspec.structs.asdict(field)})
    else:
        click.echo(f"KIND: {kind.name}\n\nFIELD:")
        _show_fields([field], indent="  ")


def _find(path: str) -> tuple[ResourceKind[Any], FieldHelp | None]:
    """Return the kind and the field, if any, that a path names. Raises UsageError if there is no such thing."""
    kind_name, *names = path.split(".")
    kinds = {kind.name: kind for kind in resource_kinds().public}
    try:
        kind = find_kind(kind_name, kinds)
    except NotFound as error:
        raise click.UsageError(str(error)) from error
    if names[:1] == ["spec"]:
        del names[0]

    field = None
    parent = kind.name
    children = describe_fields(kind.schema)
    for name in names:
        fields = {child.name: child for child in children}
        if name not in fields:
            similar = similar_name(name, fields)
            hint = f"did you mean {similar}?" if similar else f"it has {', '.join(fields) or 'no fields'}"
            raise click.UsageError(f"{parent} has no field {name!r}; {kind.field_hints.get(name, hint)}")
        field = fields[name]
        parent += f".{name}"
        children = field.fields
    return kind, field


def _list_kinds(*, as_json: bool) -> None:
    kinds = sorted(resource_kinds().public, key=lambda kind: kind.name)
    if as_json:
        show_json({"items": [{"kind": kind.name, "description": _summary(kind)} for kind in kinds]})
        return

    formatter = click.HelpFormatter(width=_COLUMNS)
    for group in KindGroup:
        members = [kind for kind in kinds if kind.group is group]
        if members:
            with formatter.section(GROUP_PURPOSES.get(group, group).rstrip(".")):
                formatter.write_dl([(_marked_name(kind), _summary(kind)) for kind in members])
    click.echo(formatter.getvalue())
    click.echo("A kind with * can belong to a project, whose maintainers can then write it.")
    click.echo("`meridian explain KIND` shows the fields, and an example for `meridian apply -f FILE`.")


def _marked_name(kind: ResourceKind[Any]) -> str:
    return f"{kind.name} *" if kind.max_per_project else kind.name


def _summary(kind: ResourceKind[Any]) -> str:
    return _description(kind).partition("\n\n")[0]


def _show_kind(kind: ResourceKind[Any], *, as_json: bool) -> None:
    fields = describe_fields(kind.schema)
    examples = yaml.safe_load(EXAMPLES_FILE.read_bytes())
    example = {"kind": kind.name, **examples[kind.name]} if kind.name in examples else None
    scope = "cluster-wide, so the document has no `project`"
    if kind.max_per_project:
        scope = "cluster-wide, or in a project if the document has `project: NAME` next to `name`"
    if kind.singleton:
        scope = f"one for the cluster, named {SINGLETON_NAME}"

    if as_json:
        show_json(
            {"kind": kind.name, "scope": scope, "description": _description(kind), "fields": fields, "example": example}
        )
        return

    click.echo(f"KIND:  {kind.name}\nSCOPE: {scope}\n\nDESCRIPTION:")
    _show_text(_description(kind), "  ")
    if kind.max_per_project and kind.has_selector:
        click.echo("\n  In a project, `repositories` is optional, and defaults to the whole project.")
    click.echo("\nFIELDS OF spec:")
    _show_fields(fields, indent="  ")
    if example:
        click.echo("Save the example as a file, adapt it, and run `meridian apply -f FILE`.\n")
        click.echo("EXAMPLE:\n" + yaml.safe_dump(example, sort_keys=False), nl=False)


def _show_fields(fields: Sequence[FieldHelp], indent: str) -> None:
    for field in fields:
        click.echo(f"{indent}{field.name} <{field.type}> ({', '.join(_notes(field))})")
        _show_text(field.description, indent + "  ")
        if field.type != "boolean" and field.accepts not in ("a string", "an object"):
            _show_text(f"Accepts {field.accepts}.", indent + "  ")
        click.echo()
        _show_fields(field.fields, indent + "    ")


def _notes(field: FieldHelp) -> list[str]:
    default = "optional" if field.default is None else f"default: {json.dumps(field.default)}"
    notes = ["required" if field.required else default]
    if field.secret:
        notes.append("secret")
    if field.since:
        notes.append(f"needs cluster version {field.since}")
    return notes


def _show_text(text: str, indent: str) -> None:
    click.echo(click.wrap_text(text, _COLUMNS, indent, indent, preserve_paragraphs=True))


def _description(kind: ResourceKind[Any]) -> str:
    return inspect.getdoc(kind.spec_type) or ""
