"""What the `settings` feature adds to a node."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.placement.settings import api, controller, kinds

    return ServerParts(
        kinds=(kinds.CLUSTER_SETTINGS,),
        controllers=(controller.RECORDER, controller.REPORTER),
        operations=(api.get_cluster_settings,),
        peer_calls=(api.configured_settings,),
    )


FEATURE = Feature(server_parts=_server_parts)
