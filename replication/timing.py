"""The durations that several parts of replication share. A duration that only one decision needs stays beside it."""

UPDATE_SECONDS = 0.03  # The shortest time between two updates on progress that a client waits for.
RETRY_SECONDS = 0.1  # The pause after a first failure. A backoff starts with it.
RECHECK_SECONDS = 0.25  # The pause between two looks at a condition that causes no event.
TICK_SECONDS = 1.0  # The interval of heartbeats, and of the steps of background work.
LATE_SECONDS = 3.0  # A member or store that has not responded within this time is late, and another one is tried.
RESPONSE_SECONDS = 4.0  # The time limit for a response that needs no work. Many clients wait 5 s in total.
BUSY_SECONDS = 5.0  # For this long, a member that has made progress counts as busy, and one that timed out as silent.
STALL_SECONDS = 10.0  # Work that has made no progress for this long has failed.
SCAN_SECONDS = 60.0  # The shortest time between two scans of a store or of its partial downloads.
FULL_SCAN_SECONDS = 86400.0  # The interval of the scans that find what no event has announced.
