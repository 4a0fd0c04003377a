"""The kinds of tombstone (see `consensus.state.apply.tombstones`)."""

from __future__ import annotations

TAG = 1
MANIFEST = 2
LINK = 3
SUBJECT = 4  # The last referrer of a digest.
BLOB = 5  # The row of a blob, which is in NO_REPOSITORY.
RENAME = 6  # Everything under the old or the new name of a renamed repository. It is in NO_REPOSITORY too.

NO_REPOSITORY = 0
