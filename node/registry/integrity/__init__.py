"""Finding corrupt copies in this node's store when clients pull them."""
