"""The declaration of the `settings` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.cluster.settings import INITIAL_SETTINGS_KIND
    from node.features.placement.settings import api, controller, kinds
    from node.resources.kinds import InternalKind

    return ServerParts(
        kinds=(kinds.CLUSTER_SETTINGS,),
        internal_kinds=(InternalKind(INITIAL_SETTINGS_KIND, is_restored=True),),
        controllers=(controller.RECORDER, controller.REPORTER),
        operations=(api.get_cluster_settings,),
        peer_calls=(api.configured_settings,),
    )


FEATURE = Feature(server_parts=_server_parts)
