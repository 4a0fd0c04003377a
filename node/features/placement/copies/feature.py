"""What the `copies` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.copies import api, controller, copier, metrics, plan

    return ServerParts(
        kinds=(plan.COPY_RULE,),
        controllers=(controller.CONTROLLER, controller.REPORTER),
        operations=(api.get_blob_safety,),
        peer_calls=(copier.keep_blobs,),
        metrics=metrics.METRICS,
    )


FEATURE = Feature(server_parts=_server_parts)
