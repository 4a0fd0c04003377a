"""The audit trail: queries across regions, signed checkpoints of the events, verification, and export over OTLP."""

from node.features.identity.audit import chain, checkpoints, export, files, query
from node.management.feature import Feature

FEATURE = Feature(
    controllers=(checkpoints.CONTROLLER, export.EVENT_CONTROLLER, export.FILE_CONTROLLER, files.CONTROLLER),
    operations=(
        query.list_audit_records,
        chain.list_audit_chain,
        checkpoints.list_checkpoints,
        checkpoints.create_checkpoint,
    ),
    peer_calls=(query.audit_requests, chain.audit_chain),
)
