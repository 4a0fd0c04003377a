"""The declaration of the `settings` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from consensus.model.rules import HISTORY_SETTINGS, SCAN_SETTINGS
    from consensus.state.read.internal_kinds import InternalKind
    from node.features.placement.settings import api, kinds

    return ServerParts(
        kinds=(kinds.CLUSTER_SETTINGS,),
        internal_kinds=(
            InternalKind(HISTORY_SETTINGS, dict, is_restored=True),
            InternalKind(SCAN_SETTINGS, dict, is_restored=True),
        ),
        operations=(api.get_cluster_settings,),
        peer_calls=(api.configured_settings,),
    )


FEATURE = Feature(server_parts=_server_parts)
