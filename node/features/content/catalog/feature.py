"""What the `catalog` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.content.catalog import api, images, search

    return ServerParts(
        operations=(
            api.list_repositories,
            api.list_tags,
            api.list_manifests,
            search.search_repositories,
            search.search_tags,
            images.list_images,
            images.describe_image,
            images.delete_image,
        ),
    )


FEATURE = Feature(server_parts=_server_parts)
