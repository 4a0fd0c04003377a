"""Listings and searches of repositories, tags and manifests, and the description and deletion of images."""

from node.features.content.catalog import api, images, search
from node.management.feature import Feature

FEATURE = Feature(
    operations=(
        api.list_repositories,
        api.list_tags,
        api.list_manifests,
        search.search_repositories,
        search.search_tags,
        images.list_images,
        images.describe_image,
        images.delete_image,
    )
)
