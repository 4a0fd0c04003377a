"""What the `etcd` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.etcd import api

    return ServerParts(
        operations=(api.get_migration, api.start_migration, api.abort_migration),
        peer_calls=(api.readiness,),
    )


FEATURE = Feature(server_parts=_server_parts)
