"""Renaming, deleting, restoring and describing repositories, and deleting several tags at once."""
