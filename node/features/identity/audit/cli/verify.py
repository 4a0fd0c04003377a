"""The `meridian audit verify` command. It checks the hashes and signatures itself, instead of asking a node to."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import BinaryIO

import click
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model.rules import SETTINGS_KIND
from consensus.system.text import decode
from node.client.api import NOT_READY, ApiClient, ApiError, ApiUnavailable
from node.client.connection import pass_client
from node.client.output import warn
from node.errors import ChainBroken, Gone
from node.features.identity.audit.chain import as_anchor, verify_chain
from node.features.identity.audit.checkpoints import (
    AUDIT_KEYS,
    CHECKPOINTS,
    AuditCheckpoint,
    AuditCheckpoints,
    list_checkpoints,
    signed_hashes,
    verify_key_periods,
    verify_trimming,
)
from node.features.identity.audit.cli.members import MemberCopy, compare_ends, compare_hashes
from node.schemas.api import ApiRequest
from node.telemetry.audit import AuditRecord, AuditType

ATTEMPTS = 5


class ExportHeader(AuditCheckpoints, frozen=True):
    """The first line of an export. `trimmed` is the cursor of the anchor, which must be in the next line."""

    trimmed: int


@click.command("verify")
@click.argument("export", metavar="[FILE]", type=click.File("rb"), required=False)
@click.option(
    "--checkpoint",
    "saved",
    metavar="FILE",
    type=click.File("rb"),
    help="Also check the checkpoints in this file, which you have kept outside the cluster, one per line.",
)
@click.option(
    "--public-key",
    "keys",
    metavar="KEY",
    multiple=True,
    help="Trust only this key, instead of those that the cluster or the export lists. Can be repeated.",
)
@pass_client
def verify(client: ApiClient, export: BinaryIO | None, saved: BinaryIO | None, keys: Sequence[str]) -> None:
    """Check that no change in the audit trail was altered, removed or reordered.

    Verifies and compares the members' copies of the hash chain, or verifies FILE from `meridian audit list --json`. On
    failure, the command names the first bad event and exits with 1. It exits with 3 if a member could not be checked.
    It warns about changes that no checkpoint covers. The records of requests are not verified.

    \b
    Examples:
      meridian audit verify
      meridian audit verify audit.jsonl --checkpoint checkpoints.jsonl
    """
    outside = []
    if saved:
        outside = [_decode(line, AuditCheckpoint, saved.name) for line in saved if line.strip()]
        if not outside:
            raise click.ClickException(f"{saved.name} contains no checkpoint")

    if export:
        header = _decode(export.readline(), ExportHeader, f"{export.name}: line 1")
        try:
            click.echo(_verify_copy(export.name, header, _exported_chain(export), outside, keys, is_export=True))
        except ChainBroken as error:
            raise click.ClickException(str(error)) from error
    else:
        _verify_members(client, outside, keys)
    click.echo("the records of requests, such as pulls and logins, are not chained and were not verified")


def _verify_members(client: ApiClient, outside: list[AuditCheckpoint], keys: Sequence[str]) -> None:
    checkpoints = client.call(list_checkpoints, ApiRequest())
    failures: list[str] = []
    skipped: dict[str, str] = {}
    copies: dict[str, MemberCopy] = {}
    intact: dict[str, MemberCopy] = {}
    for name in checkpoints.members:
        for _ in range(ATTEMPTS):
            skipped.pop(name, None)
            try:
                copy = MemberCopy(client, name, checkpoints.index)
                copies[name] = copy
                header = export_header(checkpoints, copy)
                summary = _verify_copy(name, header, copy.records(), outside, keys, is_export=False)
                click.echo(f"{name}: {summary}")
                intact[name] = copy
            except ChainBroken as error:
                failures.append(f"{name}: {error}")
            except ApiError as error:
                skipped[name] = error.message
                if error.problems[0].code == Gone.code:  # Trimming has overtaken the check.
                    continue
                if not isinstance(error, ApiUnavailable):
                    raise
            break

    failures += compare_hashes(copies)
    for name in intact:
        try:
            failures += compare_ends(client, name, intact)
        except ApiUnavailable as error:
            skipped[name] = error.message

    for name, reason in skipped.items():
        warn(f"{name} was not verified: {reason}")
    if failures:
        raise click.ClickException("; ".join(failures))
    if skipped:
        sys.exit(NOT_READY)


def export_header(checkpoints: AuditCheckpoints, copy: MemberCopy) -> ExportHeader:
    """Return the header that belongs to a member's copy of the chain."""
    return ExportHeader(**msgspec.structs.asdict(checkpoints), trimmed=min(copy.first.trimmed, copy.first.anchor))


def _verify_copy(
    name: str,
    header: ExportHeader,
    records: Iterator[AuditRecord],
    outside: list[AuditCheckpoint],
    keys: Sequence[str],
    *,
    is_export: bool,
) -> str:
    """Verify one copy of the chain, and return a summary. Raises ChainBroken on failure."""
    signed = signed_hashes([*header.checkpoints, *outside], keys or header.keys)
    anchor = _read_anchor(header, records)
    covered = max(signed, default=-1)
    unsigned = 0
    policy_change = 0
    stored = 0
    key_events: dict[str, int] = {}

    def counted() -> Iterator[AuditRecord]:
        nonlocal unsigned, policy_change, stored
        for record in records:
            if record.cursor > covered and not _stores_checkpoint(record):
                unsigned += 1
            # A member may have newer events than the header. In a file, anyone can append events that are not signed.
            if _stores_checkpoint(record) and (is_export or record.cursor <= header.latest):
                stored = record.cursor
            if record.resource.startswith(f"{AUDIT_KEYS.name}/"):
                key_events.setdefault(record.resource.partition("/")[2], record.cursor)
            changes_policy = record.resource.startswith((f"{SETTINGS_KIND}/", "HistoryPolicy/"))  # That of 1.0.0rc1.
            if changes_policy and (record.cursor <= covered or not is_export):
                policy_change = record.cursor
            yield record

    last = verify_chain(anchor, counted(), signed).cursor
    latest = max([header.latest, *signed])
    if last < latest:
        raise ChainBroken(f"event {last + 1} is missing: the chain ends at event {last}, but must reach event {latest}")
    if stored and not header.checkpoints:
        raise ChainBroken(f"the checkpoints were removed: event {stored} stored one, but none exists")

    verify_key_periods([*header.checkpoints, *outside], header.keys, key_events, anchor.cursor)
    verify_trimming([*header.checkpoints, *outside], anchor.cursor, last, policy_change)

    trusted_cursors = [checkpoint.cursor for checkpoint in outside] or list(signed)
    newest = max(trusted_cursors, default=-1)
    if (outside or keys) and newest < anchor.cursor:
        raise ChainBroken(f"no trusted checkpoint covers the events after {anchor.cursor}, which are the ones kept")
    if unsigned:
        warn(
            f"{name}: no checkpoint covers {unsigned} of the changes, so they could have been rewritten, and later "
            "ones removed. `meridian audit checkpoint` signs the cluster's changes."
        )

    coverage = f"are signed up to event {covered}" if covered > anchor.cursor else "no checkpoint covers them"
    trimmed = f"; the events up to {anchor.cursor} have been trimmed" if anchor.cursor else ""
    return f"{last - anchor.cursor} events are intact, and {coverage}{trimmed}"


def _read_anchor(header: ExportHeader, records: Iterator[AuditRecord]) -> AuditRecord:
    """Consume the first record. Raises ChainBroken unless it is the anchor that the header names."""
    if header.trimmed < 0:
        raise ChainBroken(f"events were inserted before the start of the chain, from cursor {header.trimmed}")

    anchor = next(records, None)
    if anchor is None:
        raise ChainBroken("all events are missing")
    if anchor.cursor != header.trimmed:
        raise ChainBroken(f"the start of the chain is missing: the events before {anchor.cursor} were not trimmed")
    if anchor != as_anchor(anchor):
        raise ChainBroken(f"event {anchor.cursor}, with which the chain starts, was altered: it must have no content")
    return anchor


def _stores_checkpoint(record: AuditRecord) -> bool:
    return record.resource.startswith(f"{CHECKPOINTS.name}/")


def _exported_chain(lines: Iterable[bytes]) -> Iterator[AuditRecord]:
    """Yield the anchor and the events in the lines that follow the first. Requests are not part of the chain."""
    request_types = {*AuditType}
    cursor = -1
    for number, line in enumerate(lines, 2):
        try:
            record = msgspec.json.decode(line, type=AuditRecord)
        except DECODE_ERRORS as error:
            raise ChainBroken(f"line {number}, which follows event {cursor}, was altered: {error}") from error
        if record.hash or record.type not in request_types:
            cursor = record.cursor
            yield record


def _decode[T](line: bytes, line_type: type[T], location: str) -> T:
    try:
        return msgspec.json.decode(decode(line, location), type=line_type)
    except DECODE_ERRORS as error:
        raise click.ClickException(f"{location} is malformed: {error}") from error
