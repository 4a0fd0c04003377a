"""A client for other OCI registries, which the pull-through cache, mirrors and `meridian image import` share."""
