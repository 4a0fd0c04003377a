"""The read with which Helm completes a push.

Helm pushes a chart's manifest by digest, reads it back, and pushes the same bytes under the tag. An admission policy
would refuse that read, because signatures come later. The state records the account of such a push until the tag
arrives, so every member can return the manifest to the account that has just sent it, and to no one else.
"""

from __future__ import annotations

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.registry import queries

READ_BACK_SECONDS = 60


def is_pushing_chart(principal: str, repository: RepositoryName, digest: Digest, txn: ReadTxn) -> bool:
    """Return whether the principal has just pushed this chart by digest, and has not tagged it yet."""
    pushed_ms = queries.untagged_chart_push_ms(txn, repository, digest, principal)
    return pushed_ms is not None and abs(clock.cluster_ms() - pushed_ms) <= 1000 * READ_BACK_SECONDS
