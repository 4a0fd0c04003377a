"""The declaration of the `catalog` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.content.catalog import api, digests, documents, images, search

    return ServerParts(
        operations=(
            api.list_repositories,
            api.list_deleted_repositories,
            api.list_tags,
            api.list_manifests,
            search.search_repositories,
            search.search_tags,
            digests.search_digests,
            images.list_images,
            images.describe_image,
            documents.get_image_documents,
        ),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "repo",
            f"{__package__}.cli:repo",
            "List, rename and delete repositories, and show their READMEs and rules.",
            "Images",
        ),
        CliCommand("tag", f"{__package__}.cli:tag", "List, delete and roll back tags.", "Images"),
        CliCommand("image", f"{__package__}.cli:image", "Show, scan, promote, import and delete images.", "Images"),
    ),
    server_parts=_server_parts,
)
