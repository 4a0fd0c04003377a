"""The operation that records the results of `meridian backup verify` in the hash chain, for the evidence of drills."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from consensus.model.globs import END
from consensus.state.commands.drills import DrillEventItem, RecordDrill
from consensus.version import SCHEDULED_DRILLS_VERSION
from node.access import Action
from node.errors import Conflict
from node.features.identity.audit.checkpoints import cluster_id_of
from node.management.operation import operation
from node.management.services import Services
from node.metadata.outcomes import propose_or_raise
from node.schemas.api import ApiRequest
from node.schemas.base import Schema

MAX_RESULTS = 1000
UNKNOWN_BACKUP = "unknown"  # The id in the result of a verification that has found no backup to read.


class BackupVerification(Schema, frozen=True):
    """The result for one backup. `problem` is "" if it is intact and complete, and `cluster_id` if it is unknown."""

    id: Annotated[str, Meta(pattern=rf"^[!-~]{{1,128}}{END}")]
    cluster_id: Annotated[str, Meta(max_length=128)]
    problem: Annotated[str, Meta(pattern=rf"^[ -~]{{0,255}}{END}")] = ""


class BackupVerifications(ApiRequest, frozen=True):
    """The results of one verification of a destination."""

    backups: Annotated[tuple[BackupVerification, ...], Meta(max_length=MAX_RESULTS)] = ()


class RecordedVerifications(Schema, frozen=True):
    """The ids of the backups whose results were recorded."""

    recorded: tuple[str, ...]


@operation("POST", "/backup-verifications", Action.MANAGE, Conflict)
async def record_backup_verifications(services: Services, request: BackupVerifications) -> RecordedVerifications:
    """Record the event `backup.verified` for each backup of this cluster. Those of other clusters are ignored.

    A failure is also recorded if the damage hides the cluster of its backup.
    """
    version, cluster_id = await services.read(lambda txn: (txn.cluster_version, cluster_id_of(txn)))
    if version < SCHEDULED_DRILLS_VERSION:
        raise Conflict(f"this needs cluster version {SCHEDULED_DRILLS_VERSION}. Finish the upgrade of the cluster.")

    own = [backup for backup in request.backups if _may_belong_to(cluster_id, backup)]
    if own:
        events = tuple(_event_of(backup, services.caller.name) for backup in own)
        await propose_or_raise(services.proposer, RecordDrill(None, events))
    return RecordedVerifications(tuple(backup.id for backup in own))


def _may_belong_to(cluster_id: str, backup: BackupVerification) -> bool:
    return backup.cluster_id == cluster_id or (bool(backup.problem) and not backup.cluster_id)


def _event_of(backup: BackupVerification, actor: str) -> DrillEventItem:
    detail = f"failed: {backup.problem}" if backup.problem else "passed"
    facts = {"problem": backup.problem} if backup.problem else {}
    return DrillEventItem("backup.verified", actor, f"Backup/{backup.id}", detail, facts=facts)
