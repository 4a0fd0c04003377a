"""The declaration of the `copies` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.cluster.stores import STORES_KIND
    from node.features.placement.copies import api, controller, copier, impact, metrics
    from node.resources.kinds import InternalKind

    return ServerParts(
        impact_checks=(impact.CHECK,),
        controllers=(controller.CONTROLLER, controller.REPORTER),
        operations=(api.get_blob_safety,),
        peer_calls=(copier.keep_blobs,),
        metrics=metrics.METRICS,
        internal_kinds=(InternalKind(STORES_KIND),),
    )


FEATURE = Feature(server_parts=_server_parts)
