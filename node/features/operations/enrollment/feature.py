"""What the `enrollment` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.enrollment import authority, metrics, tokens

    return ServerParts(
        controllers=(authority.CONTROLLER,),
        operations=(
            tokens.create_tokens,
            tokens.replace_member,
            authority.get_ca,
            authority.import_ca,
            authority.rotate_ca,
        ),
        metrics=metrics.METRICS,
    )


FEATURE = Feature(server_parts=_server_parts)
