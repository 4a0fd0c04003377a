"""The prices at which rows are charged to `repositories.metadata_bytes`, as far as Python code needs them.

The section "Metadata usage" of `schema.sql` has all prices, and these must equal them.
"""

REPOSITORY_BYTES = 512  # A repository's row is never deleted, so this charge stays.
LINK_BYTES = 256
REFERENCE_BYTES = 64  # A manifest's reference to a blob, or a set's reference to a package.
