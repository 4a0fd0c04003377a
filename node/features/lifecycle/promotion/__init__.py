"""Promotion: copying or retagging several images, with their attachments, as one atomic change."""

from node.features.lifecycle.promotion.api import promote_images
from node.management.feature import Feature

FEATURE = Feature(operations=(promote_images,))
