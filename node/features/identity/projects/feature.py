"""The declaration of the `projects` feature."""

from node.features.declaration import CliCommand, Feature

FEATURE = Feature(
    commands=(CliCommand("project", f"{__package__}.cli:project", "Manage projects and their members.", "Access"),),
)
