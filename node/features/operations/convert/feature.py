"""The declaration of the `convert` feature."""

from node.features.declaration import CliCommand, Feature

FEATURE = Feature(
    commands=(
        CliCommand(
            "admin convert",
            f"{__package__}.cli:convert",
            "Convert the configuration and the data of a stopped node of 1.0.0rc1.",
            "Operations",
        ),
    ),
)
