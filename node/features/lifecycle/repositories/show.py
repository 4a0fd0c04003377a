"""The command `meridian repo show`."""

from __future__ import annotations

from collections.abc import Iterator

import click
from msgspec.structs import asdict

from consensus.model.names import RepositoryName, Tag
from node.client.api import ApiClient, ApiError
from node.client.connection import pass_client
from node.client.output import format_age, json_option, printable, row_of, show_fields, show_json, show_table, warn
from node.client.references import split_reference
from node.features.lifecycle.repositories.descriptions import (
    DescriptionQuery,
    RepositoryDescription,
    get_repository_description,
)
from node.features.lifecycle.rules.api import QuotaStatus, RepositoryRules, RulesQuery, get_repository_rules
from node.units import format_count, format_size


@click.command("show")
@click.argument("reference", metavar="REPOSITORY[:TAG]")
@pass_client
@json_option
def show_repository(client: ApiClient, reference: str, as_json: bool) -> None:
    """Show a repository with its rules, quota and README.

    With a tag, this also shows the changes to that tag that the rules forbid. The rules are shown even if the
    repository or the tag does not exist yet.

    \b
    Examples:
      meridian repo show team/app
      meridian repo show team/app:v1.2.0
    """
    parts = split_reference(client, reference)
    name = RepositoryName.parse(parts.repository).value
    tag = Tag.parse(parts.tag).value if parts.tag else ""
    applied = client.call(get_repository_rules, RulesQuery(name, tag))
    about = _read_description(client, name, must_exist=not (tag or applied.rules))
    if as_json:
        fields = asdict(about) if about else {"repository": name, "description": "", "readme": "", "summary": None}
        show_json(fields | asdict(applied))
        return

    show_fields(_fields(name, about, applied))
    _show_rules(applied, tag)

    if about and about.readme:
        click.echo()
        for line in about.readme.expandtabs(4).splitlines():
            click.echo(printable(line))


def _read_description(client: ApiClient, name: str, *, must_exist: bool) -> RepositoryDescription | None:
    try:
        return client.call(get_repository_description, DescriptionQuery(name))
    except ApiError as error:
        if must_exist or error.problems[0].code != "UNKNOWN":
            raise
        warn(error.message)
        return None


def _fields(name: str, about: RepositoryDescription | None, applied: RepositoryRules) -> Iterator[tuple[str, str]]:
    yield "Repository", name
    if about:
        yield "Description", about.description
        yield "Content", format_count(about.summary.tags, "tag")
        yield "Size", f"{format_size(about.summary.size_bytes)}, including layers that await garbage collection"
        yield "Updated", f"{format_age(about.summary.updated)} (last push or deletion)"
    if applied.quota:
        yield "Quota", _describe_usage(applied.quota)
    if not applied.rules:
        yield "Tag rules", "none"


def _describe_usage(quota: QuotaStatus) -> str:
    size = format_size(quota.size_bytes)
    size += " (no limit)" if quota.max_bytes is None else f" of {format_size(quota.max_bytes)}"
    tags = "" if quota.max_tags is None else f" and {quota.tags} of {format_count(quota.max_tags, 'tag')}"
    return f"the project {quota.name} uses {size}{tags}"


def _show_rules(applied: RepositoryRules, tag: str) -> None:
    if applied.rules:
        click.echo()
        show_table(["kind", "name", "effect"], list(map(row_of, applied.rules)))
    if tag:
        click.echo(f"\nforbidden changes to the tag {tag}: {', '.join(applied.forbidden) or 'none'}")
