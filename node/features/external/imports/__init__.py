"""The import of images from other registries and OCI layouts, and their export to layouts. Both run in the CLI."""
