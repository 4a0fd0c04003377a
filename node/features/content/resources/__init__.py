"""The operations that read and change resources of any kind."""

from node.features.content.resources import api
from node.management.feature import Feature

FEATURE = Feature(
    operations=(
        api.list_kinds,
        api.list_all_resources,
        api.list_resources,
        api.get_resource,
        api.put_resource,
        api.delete_resource,
        api.apply_resources,
    )
)
