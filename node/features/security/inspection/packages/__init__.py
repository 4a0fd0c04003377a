"""The packages of an image, which syft lists, and those of an attached SBOM."""
