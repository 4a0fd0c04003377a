"""Feeds of advisories, imported from files or synced from URLs, and the matching of packages against them."""

from node.features.security.advisories import api, matching, notices, sources
from node.management.feature import Feature

FEATURE = Feature(
    kinds=(sources.SOURCE,),
    controllers=(matching.CONTROLLER, notices.CONTROLLER, sources.CONTROLLER),
    operations=(api.get_advisory_status, api.upload_feed_part, api.publish_feeds, api.remove_feed),
)
