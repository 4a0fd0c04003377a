"""What the `resources` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.content.resources import api

    return ServerParts(
        operations=(
            api.list_kinds,
            api.list_all_resources,
            api.list_resources,
            api.get_resource,
            api.put_resource,
            api.delete_resource,
            api.apply_resources,
        ),
    )


FEATURE = Feature(server_parts=_server_parts)
