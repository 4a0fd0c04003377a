"""The declaration of the `etcd` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.etcd import api

    return ServerParts(
        operations=(api.get_migration, api.start_migration, api.abort_migration),
        peer_calls=(api.readiness,),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "admin migrate",
            f"{__package__}.cli:migrate",
            "Move the cluster's log from the embedded Raft to etcd.",
            "Operations",
        ),
    ),
    server_parts=_server_parts,
)
