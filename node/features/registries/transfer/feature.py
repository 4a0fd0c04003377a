"""The declaration of the feature, which has only commands."""

from node.features.declaration import Command, Feature

FEATURE = Feature(
    commands=(
        Command(
            "import",
            f"{__package__}.cli:import_images",
            "Copy images from another registry or an OCI layout.",
            "Images",
        ),
        Command(
            "image import", f"{__package__}.cli:import_images", "Copy images from another registry or an OCI layout."
        ),
        Command(
            "image export", f"{__package__}.cli:export_layout", "Copy images to an OCI layout, for a closed network."
        ),
    ),
)
