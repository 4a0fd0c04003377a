"""Decides whether the use of a resource has leveled off."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Literal

Resource = Literal["memory", "descriptors", "disk"]

MIN_SECONDS = 900.0  # In a shorter run, the history and the caches are still filling after the first third.

# The growth that counts as noise, in bytes or descriptors. It does not depend on the length of the run, so a longer run
# detects a slower leak.
TOLERANCES: dict[Resource, int] = {"memory": 8 << 20, "descriptors": 24, "disk": 4 << 20}

_PERIODS = 9
_WARM_UP_PERIODS = 3


@dataclass(frozen=True, slots=True)
class Growth:
    """The use of a resource by one process or directory. `levels` has its lower quartile in each ninth of a run."""

    resource: Resource
    owner: str
    levels: tuple[int, ...]

    @property
    def is_level(self) -> bool:
        """Whether the use stopped growing after the warm-up, apart from one step, such as that of first leading."""
        levels = self.levels[_WARM_UP_PERIODS:]
        largest_step = max(0, *(after - before for before, after in pairwise(levels)))
        return levels[-1] - levels[0] - largest_step <= TOLERANCES[self.resource]

    def __str__(self) -> str:
        if self.resource == "descriptors":
            return f"descriptors of {self.owner}: " + " ".join(map(str, self.levels))
        return f"{self.resource} of {self.owner}: " + " ".join(f"{size / 2**20:.1f}" for size in self.levels) + " MiB"


def measure_growth(resource: Resource, owner: str, samples: Sequence[int]) -> Growth:
    """Summarize one or more evenly spaced samples. A leak raises the lower quartile, and a fault's backlog does not."""
    length = max(1, len(samples) // _PERIODS)
    starts = [number * len(samples) // _PERIODS for number in range(_PERIODS)]
    periods = [sorted(samples[start : start + length]) for start in starts]
    return Growth(resource, owner, tuple(period[length // 4] for period in periods))
