"""Linearizable reads for queries that are too slow for a gateway's event loop."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from consensus.state.read.view import ReadTxn
from node.errors import RegistryError, StateUnconfirmed
from node.management.services import Services
from node.metadata.lease_reads import is_stale_request


async def read_in_background[T](services: Services, query: Callable[[ReadTxn], T]) -> T:
    """Run a slow query as a linearizable read. A gateway runs one at a time, so that they cannot crowd out pulls.

    As in `Services.read`, a region without a quorum may return a stale result, but not None or a RegistryError.
    """
    # After any linearizable read, this member's state has every acknowledged change.
    await services.read(lambda txn: txn.cluster_version)

    outcome: T | RegistryError
    try:
        outcome = await services.this_member.read_local(query, _executor())
    except RegistryError as error:
        outcome = error

    is_missing = outcome is None or isinstance(outcome, RegistryError)
    if is_missing and is_stale_request():  # The quorum may be back by now, but the query ran on the old state.
        raise StateUnconfirmed("the requested item is not in this region but may exist in another")

    def confirm(txn: ReadTxn) -> T:
        txn.observe(txn.applied)  # Wait until every region has applied the changes that the query may have seen.
        if isinstance(outcome, RegistryError):
            raise outcome
        return outcome

    return await services.read(confirm)


@cache
def _executor() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(1, thread_name_prefix="slow-reads")
