"""The checks of a changed schedule. Each change starts a run, so they are the first steps of that run."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Literal

import msgspec

from consensus.state.read.view import ReadTxn
from node.cluster.calls import peer_call
from node.config.schema import Config
from node.errors import InvalidRequest
from node.features.operations.backup.archive import check_archive
from node.features.operations.backup.kinds import BackupSchedule
from node.features.operations.backup.members import (
    DestinationReply,
    DestinationRequest,
    backup_destination,
    count_denials,
    full_members,
    may_write,
)
from node.features.operations.backup.streams import BackupError, WeakPassphrase, WrongPassphrase
from node.management.services import Services
from node.resources.kinds import Review
from node.resources.plan import Key, Wanted
from node.schemas.base import Schema
from node.units import format_count
from replication.stores import StoreError

OPEN_SECONDS = 10.0
UNLOCK_SECONDS = 60.0  # A wrong passphrase is tried in each form that a file may have given it.


class ArchiveRequest(Schema, frozen=True):
    """A request to try a passphrase on a destination."""

    destination: str
    passphrase: str


class ArchiveReply(Schema, frozen=True):
    """The reason why a member cannot open a destination, or "". `field` is empty if the cause may be temporary."""

    member: str
    region: str
    problem: str = ""
    field: Literal["", "destination", "passphrase"] = ""


@peer_call("backups/archive", processing_seconds=lambda _: OPEN_SECONDS + UNLOCK_SECONDS)
async def check_backup_archive(services: Services, request: ArchiveRequest) -> ArchiveReply:
    """Return whether a run on this member could open the destination."""
    return await _try_archive(services.config, request)


async def _try_archive(config: Config, request: ArchiveRequest) -> ArchiveReply:
    own = config.node
    if not may_write(config, request.destination):
        return ArchiveReply(own.name, own.region, "it is not in storage.backup_destinations")

    try:
        await check_archive(request.destination, request.passphrase, OPEN_SECONDS)
    except WeakPassphrase as error:
        return ArchiveReply(own.name, own.region, str(error), "passphrase")
    except WrongPassphrase as error:
        problem = f"{error}. A destination keeps its first passphrase, so a new one needs a new destination"
        return ArchiveReply(own.name, own.region, problem, "passphrase")
    except BackupError as error:
        return ArchiveReply(own.name, own.region, str(error), "destination")
    except (OSError, StoreError) as error:
        return ArchiveReply(own.name, own.region, str(error) or f"no response within {OPEN_SECONDS:g} s")
    return ArchiveReply(own.name, own.region)


async def review_schedules(review: Review) -> None:
    """Check the schedules that change. One that 1.0.0rc2 has stored may lack a passphrase, and keeps running."""
    before = {name: msgspec.json.decode(stored) for _, name, stored in review.before}
    for kind, name, stored in sorted(set(review.after) - set(review.before)):
        fields = msgspec.json.decode(stored)
        if "passphrase" not in fields and not fields.get("without_secrets"):  # In a dry run, a new secret is empty.
            raise ValueError(
                f"{kind} {name} needs a passphrase to hold the secrets. For backups without passwords, access keys and "
                "the secrets of resources, write `without_secrets: true`"
            )

        entry = review.wanted[Key(kind, name)]
        spec = msgspec.convert(entry.spec, BackupSchedule)
        writers = await _find_writers(review, entry, spec.destination)
        if not writers:
            continue

        await _warn_of_denied_writers(review, entry, spec, writers.values())
        old = before.get(name, {})
        if any(old.get(field) != fields.get(field) for field in ("destination", "passphrase")):
            await _open_destination(review, entry, spec, next(iter(writers)))


async def _find_writers(review: Review, entry: Wanted, destination: str) -> dict[str, str]:
    """Return the regions of the members that allow a destination, by name. This member comes first.

    Only a dry run is refused if there is none. A deployment can apply its schedule before the nodes have restarted with
    their new configuration, and the failed runs then raise its alarms.
    """
    own = review.config.node
    members = await review.this_member.read_local(full_members)
    others = [name for name in review.cluster.others if name in members]
    request = DestinationRequest(destination)
    replies = await asyncio.gather(*(review.cluster.call(name, backup_destination, request) for name in others))
    answers = [reply for reply in replies if isinstance(reply, DestinationReply)]

    writers = {}
    if may_write(review.config, destination) and (own.name in members or not members):
        writers[own.name] = own.region
    writers |= {reply.member: reply.region for reply in answers if reply.may_write}
    if writers:
        return writers

    have_all_answered = len(answers) == len(others)
    problem = entry.problem(
        f"no {'member' if have_all_answered else 'reachable member'} may write to {destination}, so every run fails; "
        "add it to storage.backup_destinations, and restart the node",
        "spec.destination",
    )
    if review.dry_run and have_all_answered:
        raise InvalidRequest(problem)
    review.warnings.append(problem.message)
    return {}


async def _warn_of_denied_writers(
    review: Review, entry: Wanted, spec: BackupSchedule, regions: Collection[str]
) -> None:
    def least_denials(txn: ReadTxn) -> int:
        denials = count_denials(txn, spec.scope(txn, regions), set(regions))
        return min(denials[region] for region in regions)

    if count := await review.this_member.read_local(least_denials):
        message = (
            f"every run fails, because residency rules keep {format_count(count, 'repository', 'repositories')} from "
            f"each member that may write to {spec.destination}; allow it on a member in another region"
        )
        review.warnings.append(entry.problem(message, "spec").message)


async def _open_destination(review: Review, entry: Wanted, spec: BackupSchedule, member: str) -> None:
    request = ArchiveRequest(spec.destination, spec.passphrase)
    if member == review.config.node.name:
        reply = await _try_archive(review.config, request)
    else:
        answer = await review.cluster.call(member, check_backup_archive, request)
        reply = answer if isinstance(answer, ArchiveReply) else ArchiveReply(member, answer.region, answer.reason)

    if reply.field:
        raise InvalidRequest(entry.problem(reply.problem, f"spec.{reply.field}"))
    if reply.problem:
        message = f"{member} could not check {spec.destination}: {reply.problem}"
        review.warnings.append(entry.problem(message, "spec").message)
