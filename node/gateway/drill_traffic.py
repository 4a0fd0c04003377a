"""Marks the audit records of a drill's own pushes and pulls, so that lists can leave them out."""

from __future__ import annotations

from contextlib import suppress

from consensus.errors import ConsensusError
from consensus.model.drills import is_for_drills
from consensus.state.read.drills import drill_using
from consensus.state.read.view import StateReader
from consensus.system import sqlite
from node.telemetry.audit import Auditor, AuditType

_PROBE_TYPES = (AuditType.MANIFEST_PULLED, AuditType.BLOB_PULLED, AuditType.BLOB_PUSHED)


def marking_drills(audit: Auditor, state: StateReader) -> Auditor:
    """Return an auditor that sets `resource` to the running drill in the records of its runner's probes."""

    def record(type_: AuditType, principal: str, address: str, repository: str = "", **fields: str) -> None:
        if is_for_drills(repository) and type_ in _PROBE_TYPES:
            with suppress(ConsensusError, sqlite.Error, OSError):  # The record then stays in the lists.
                drill = state.read_blocking(lambda txn: drill_using(repository, txn.unobserved_rows))
                if drill and drill.runner == principal:
                    fields["resource"] = drill.resource
        audit(type_, principal, address, repository, **fields)

    return record
