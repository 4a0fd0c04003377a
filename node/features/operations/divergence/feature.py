"""What the `divergence` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.divergence import check, compare, metrics

    return ServerParts(
        controllers=(check.CONTROLLER,),
        operations=(check.start_check, check.get_check),
        peer_calls=(compare.hashes,),
        metrics=metrics.METRICS,
    )


FEATURE = Feature(server_parts=_server_parts)
