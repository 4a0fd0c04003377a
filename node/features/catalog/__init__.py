"""Listings of repositories, tags and manifests, with their sizes and times."""

from node.features.catalog import api
from node.management.feature import Feature

FEATURE = Feature(operations=(api.list_repositories, api.list_tags, api.list_manifests))
