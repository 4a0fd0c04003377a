"""The `meridian audit` commands, which query, export and verify the audit trail."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from itertools import chain

import click
import msgspec

from consensus.model import globs
from consensus.state.read.events import EventType
from node.client.api import NOT_READY, SLOW_TIMEOUT_SECONDS, ApiClient
from node.client.connection import pass_client
from node.client.options import parse_principal, parse_time
from node.client.output import format_changes, format_subject, warn
from node.client.references import split_reference
from node.features.identity.access.sessions import PermissionQuery, check_permission
from node.features.identity.audit.checkpoints import create_checkpoint, list_checkpoints
from node.features.identity.audit.cli.members import MemberCopy
from node.features.identity.audit.cli.verify import export_header, verify
from node.features.identity.audit.query import AuditQuery, list_audit_records
from node.schemas.api import ApiRequest
from node.schemas.images import DIGEST_PREFIX_PATTERN
from node.telemetry.audit import AuditRecord, AuditType

_TIME = "an RFC 3339 time, or a duration ago such as 15m, 2h or 3d"


@click.group("audit", commands=[verify])
def audit() -> None:
    """Query, export and verify the audit trail.

    The trail has every change, login, denial and pull in all regions. The changes are hash-chained, and signed
    checkpoints protect the chain.
    """


def _parse_digest(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str:
    """Return a digest or its start, without the repository that precedes it in the status of a pod."""
    if text is None:
        return ""
    digest = text.strip().rpartition("@")[2].removeprefix("docker://")
    if not re.fullmatch(DIGEST_PREFIX_PATTERN, digest):
        raise click.BadParameter(f"expected a digest or its start, such as sha256:1295a9258f9d, got {text!r}")
    return digest


@audit.command("list")
@click.option("--principal", metavar="NAME", default="", help="Show only this principal or login name.")
@click.option("--repository", "repositories", metavar="GLOB", default="", help="Show only these, or one image.")
@click.option("--type", "types", metavar="GLOB", default="", help="Show only matching types, such as 'login.*'.")
@click.option("--digest", callback=_parse_digest, help="Show only this manifest or blob. It can be abbreviated.")
@click.option("--resource", metavar="KIND/NAME", default="", help="Show only the history of this resource.")
@click.option("--since", metavar="TIME", callback=parse_time, help=f"The earliest time: {_TIME}.")
@click.option("--until", metavar="TIME", callback=parse_time, help="The latest time.")
@pass_client
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def list_records(client: ApiClient, /, *, principal: str, types: str, as_json: bool, **filters: object) -> None:
    """List the audit records of all regions, roughly in time order.

    Each line shows a record's time, type, region, principal, address and subject, and the key that made a change. The
    old and new values of a resource follow it. If a member is unreachable, the command lists the other records, names
    the member, and exits with 3.

    Without a filter, --json prints an export for `meridian audit verify` if you may audit and inspect the cluster. Its
    first line has the checkpoints and their public keys. The whole chain of changes follows, and then the requests.

    \b
    Examples:
      meridian audit list --principal robot:ci --since 2h
      meridian audit list --repository 'team/**' --type '*.pulled' --json
      meridian audit list --digest sha256:1295a9258f9d
      meridian audit list --json > audit.jsonl
    """
    is_filtered = principal or types or any(filters.values())
    if as_json and not is_filtered and _may_export(client):
        _export(client)
        return

    known = sorted(map(str, [*AuditType, *EventType]))
    if types and not any(globs.matches((types,), name) for name in known):
        similar = [name for name in known if types in name] or known
        raise click.BadParameter(f"{types!r} matches no type; try {', '.join(similar)}", param_hint="'--type'")
    image = split_reference(client, str(filters["repositories"]))
    filters |= {"repositories": image.repository, "tag": image.tag, "digest": filters["digest"] or image.digest}
    for record in _records(client, filters | {"principal": parse_principal(principal), "types": types}):
        click.echo(msgspec.json.encode(record) if as_json else _format(record))


def _may_export(client: ApiClient) -> bool:
    queries = (PermissionQuery(action="audit"), PermissionQuery(action="inspect"))
    return all(client.call(check_permission, query).allowed for query in queries)


def _export(client: ApiClient) -> None:
    """Print the checkpoints, the whole chain of changes, and then the requests of all regions."""
    checkpoints = client.call(list_checkpoints, ApiRequest())
    copy = MemberCopy(client, "", checkpoints.index)
    header = export_header(checkpoints, copy)
    changes = copy.records()
    if not header.checkpoints:  # A later event could have stored the first one.
        changes = (record for record in changes if record.cursor <= max(header.latest, header.trimmed))
    requests = (record for record in _records(client, {}) if not record.hash)
    for line in chain([header], changes, requests):
        click.echo(msgspec.json.encode(line))


@audit.command("checkpoint")
@pass_client
def checkpoint(client: ApiClient) -> None:
    """Sign a checkpoint of the changes, and print it as JSON.

    Keep it outside the cluster. It then reveals any later change to the history, even by an attacker who has the
    cluster's keys.

    \b
    Examples:
      meridian audit checkpoint >> checkpoints.jsonl
      meridian audit verify --checkpoint checkpoints.jsonl
    """
    client.timeout = SLOW_TIMEOUT_SECONDS
    click.echo(msgspec.json.encode(client.call(create_checkpoint, ApiRequest())))


def _records(client: ApiClient, filters: dict[str, object]) -> Iterator[AuditRecord]:
    """Yield the matching records, and then exit if those of a member are missing."""
    client.timeout = SLOW_TIMEOUT_SECONDS
    given = {name: value for name, value in msgspec.to_builtins(filters).items() if value}
    query = AuditQuery(**given)
    for page in client.pages(list_audit_records, query):
        yield from page.items
    for member, reason in page.unreachable.items():
        warn(f"the records of member {member} are missing, because it is unreachable: {reason}")
    for member, time in page.lost.items():
        warn(f"the records of requests at member {member} are missing, because it was lost and removed at {time}")
    if page.unreachable:
        sys.exit(NOT_READY)


def _format(record: AuditRecord) -> str:
    subject = format_subject(
        resource=record.resource,
        repository=record.repository,
        tag=record.tag,
        digest=record.digest,
        detail=record.detail,
    )
    origin = f"{record.region or '-':<4}  {record.principal or '-'}  {record.address or '-'}"
    if record.key:
        origin += f"  key {record.key}"
    line = f"{record.time}  {record.type:<17}  {origin}  {subject}".rstrip()
    # Clients choose some of the text, which must not forge a line or control the terminal.
    if not line.isprintable():
        line = line.encode("unicode_escape").decode()
    return line + format_changes(record.changes)
