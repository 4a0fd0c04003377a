"""The declaration of the `imports` feature."""

from node.features.declaration import CliCommand, Feature

FEATURE = Feature(
    commands=(
        CliCommand(
            "image import", f"{__package__}.cli:import_images", "Copy images from another registry or an OCI layout."
        ),
        CliCommand(
            "image export", f"{__package__}.cli:export_layout", "Copy images to an OCI layout, for a closed network."
        ),
    ),
)
