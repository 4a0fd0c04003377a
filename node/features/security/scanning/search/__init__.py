"""The search for the images that contain a package or a vulnerability."""
