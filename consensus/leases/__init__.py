"""Read leases, which let a node serve linearizable reads without contacting other nodes.

`grantor`, `holder`, `renewals`, `read_rules` and `slow_members` make the decisions and do no I/O. `ticker` calls them
in the right order, `service` does its I/O, `streams` carries the messages, and `shared_status` shares the result with
the node's gateways.

Terms:

- A node's *applied index* is the index of the last log entry that it has committed to its state database.
- The *grantor* is the node that grants leases. It is the leader, so there is at most one per term.
- A *leadership confirmation* (`LeaderProof`) is a round in which a quorum knew of no later term.
- The *stable index* is an index that every current and future lease holder has applied. Once published, it stays valid.
- The *roster* is the list, stored in the log, of the nodes that may hold leases.
- D is the lease duration, `LEASE_SECONDS`.

The docstrings in this package refer to these rules by number:

1. A command's result is returned only when the stable index has reached everything that the result depends on
   (`read_rules.required_stable_index`).
2. A read uses one transaction, then waits until the stable index reaches the highest mod index that it saw. It never
   reads again (`read_rules`).
3. Without a lease, a read first gets a read index from a round that starts after the read (`Log.read_index`), then
   continues as in rule 2.
4. A lease is bounded by the grantor's last confirmed leadership, not by the time of the grant (`Grantor`,
   `LeaseHolder.on_grant`).
5. Every lease request and grant carries the node's incarnation. A restarted node starts without a lease, and messages
   for its other incarnations are ignored.
6. The grantor publishes nothing above the index at which its leadership was last confirmed. An expired lease does not
   hold back the stable index.
7. A new grantor publishes nothing until old leases are released or have expired (`Grantor.is_waiting_for_old_leases`).
   Only nodes in the roster get leases. A removed node releases its lease, or the lease expires, before the removal is
   acknowledged.
8. A slow member loses its lease, with growing back-off, so that it cannot delay the others for long. A distant member
   gives up its lease until its link recovers (`slow_members`). A slow or badly connected leader hands over
   (`Grantor.successor`).
9. A partitioned member serves pulls from the state that it has, marked with their staleness
   (`read_rules.staleness_seconds`), and rejects writes. So does a member whose metadata server has confirmed nothing
   for `read_rules.UNCONFIRMED_SECONDS`, for example because it is dead, hung or out of disk space.

All times are CLOCK_BOOTTIME in seconds and are passed in as values. Each clock is assumed to drift by at most 1%.
"""

LEASE_SECONDS = 3.0
# The time of an event that never happened. 0 would not do, because a time from before this boot is negative.
NEVER = float("-inf")


def drift_margin(duration: float) -> float:
    """Return the seconds that the grantor adds to a lease of `duration` seconds to allow for clock drift.

    Two clocks that drift by 1% in opposite directions differ by 2.02%.
    """
    return max(0.25, 0.03 * duration)
