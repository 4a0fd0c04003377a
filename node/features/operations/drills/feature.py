"""The declaration of the `drills` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.drills import api, pages
    from node.resources.kinds import InternalKind

    return ServerParts(
        operations=(api.record_drill, api.list_drill_reports),
        pages=(pages.PAGES,),
        internal_kinds=(InternalKind(api.KIND),),
    )


FEATURE = Feature(server_parts=_server_parts)
