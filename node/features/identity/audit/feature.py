"""The declaration of the `audit` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.identity.audit import chain, checkpoints, export, files, pages, query

    return ServerParts(
        controllers=(checkpoints.CONTROLLER, export.EVENT_CONTROLLER, export.FILE_CONTROLLER, files.CONTROLLER),
        operations=(
            query.list_audit_records,
            chain.list_audit_chain,
            checkpoints.list_checkpoints,
            checkpoints.create_checkpoint,
        ),
        peer_calls=(query.audit_requests, chain.audit_chain),
        pages=(pages.PAGES,),
        internal_kinds=(
            checkpoints.CHECKPOINTS,
            checkpoints.AUDIT_KEYS,
        ),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "audit", f"{__package__}.cli.commands:audit", "Query, export and verify the audit trail.", "Security"
        ),
    ),
    server_parts=_server_parts,
)
