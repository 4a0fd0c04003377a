"""The declaration of the feature, which has only commands."""

from node.features.declaration import CliCommand, Feature

FEATURE = Feature(
    commands=(
        CliCommand(
            "region dns", f"{__package__}.cli:dns", "Send clients to the nearest healthy region with one DNS name."
        ),
    ),
)
