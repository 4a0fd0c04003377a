"""The pulls that each member has served, and the consumers of an image."""
