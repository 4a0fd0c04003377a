"""The share of its time for which each background job may work, however large the registry grows."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Pace:
    """A limit on a job that works and pauses in turn. `share` is the fraction of the time that it works, up to 1."""

    share: float

    def pause_after(self, work_seconds: float) -> float:
        """Return the length of the pause that keeps the job within its share."""
        return work_seconds * (1 / self.share - 1)


# In the replicator, between the steps of a pass.
BACKLOG_BATCH = Pace(0.2)
EVICTION_SHARD = Pace(0.2)
PLACEMENT_STEP = Pace(0.2)

# In the replicator, between whole passes.
BACKLOG_COUNT = Pace(1 / 3)  # A count includes the pauses between its batches.
INVENTORY_SCAN = Pace(0.05)
REPAIR_SCAN = Pace(0.05)

# In the maintenance process.
BUCKET_LISTING = Pace(0.05)
COPIES_REPORT = Pace(0.03)
COPIES_REPORT_AFTER_CHANGE = Pace(0.09)  # The layout often changes while members are overloaded.
QUOTA_REPORT = Pace(0.01)
STATE_CHECK = Pace(0.002)

# In every process.
BACKGROUND_READ = Pace(0.8)
CYCLE_COLLECTION = Pace(0.001)  # Python's garbage collector.
