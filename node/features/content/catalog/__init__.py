"""Listings and searches of repositories, tags and manifests, and the description and deletion of images."""
