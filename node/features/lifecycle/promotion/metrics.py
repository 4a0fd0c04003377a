"""The metrics of the `promotion` feature."""

from node.telemetry.feature_metrics import Counter

PROMOTED_IMAGES = Counter("meridian_promoted_images_total", "Images that were promoted.")

METRICS = (PROMOTED_IMAGES,)
