"""The parameters from which the pull trace is generated.

`bench/pulls/README.md` explains which numbers come from publications and which are assumptions. The values and the
generated trace have not changed since before the prefetch model that they evaluate was written.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum


class PullPattern(StrEnum):
    """The pattern in which the images of a repository are pulled."""

    EVERYWHERE = "everywhere"  # Every region pulls soon after each push.
    ONE_REGION = "one region"  # One region pulls soon after each push.
    MOVES = "moves"  # One region pulls in the first half of the trace, and another in the second half.
    BRANCHES = "branches"  # One region pulls branch builds, and every region pulls the occasional release.
    NIGHTLY = "nightly"  # The newest image is pulled at 02:00 local time each night.
    BURSTS = "bursts"  # Many hosts pull the newest image at once, at random times.
    RARELY = "rarely"


@dataclass(frozen=True, slots=True)
class TraceParameters:
    """All parameters of the trace.

    Medians and `*_sigma` values describe lognormal distributions. Fractions and probabilities range from 0 to 1.
    """

    seed: int = 20_261_220
    days: int = 28
    repositories: int = 160
    regions: tuple[str, ...] = ("eu", "us", "ap", "sa")
    utc_offsets: tuple[int, ...] = (1, -5, 9, -3)  # In hours.
    # For each region, the probability that a repository's images are built there.
    home_region_weights: tuple[float, ...] = (0.4, 0.4, 0.1, 0.1)
    pattern_weights: dict[PullPattern, float] = field(
        default_factory=lambda: {
            PullPattern.EVERYWHERE: 0.15,
            PullPattern.ONE_REGION: 0.25,
            PullPattern.MOVES: 0.05,
            PullPattern.BRANCHES: 0.10,
            PullPattern.NIGHTLY: 0.07,
            PullPattern.BURSTS: 0.08,
            PullPattern.RARELY: 0.30,
        }
    )

    pushes_per_day: float = 0.8  # The median across repositories.
    pushes_sigma: float = 1.0
    max_pushes_per_day: float = 12.0
    weekend_factor: float = 0.3  # The push rate on a weekend day, relative to a weekday.
    night_factor: float = 0.15  # The push rate outside working hours (08:00 to 19:00), relative to a working hour.
    deployed_fraction: float = 0.9  # The fraction of pushed images that are deployed. The rest are never pulled.
    minutes_to_first_pull: float = 4.0  # The median time from a push to the first region's pulls.
    minutes_between_regions: float = 15.0  # The median time from one region's pulls to the next region's.
    minutes_sigma: float = 1.0
    branch_build_fraction: float = 0.8  # The fraction of pushes that are branch builds, in a BRANCHES repository.
    # The probability that a given region pulls a given image of a RARELY repository.
    rare_pull_probability: float = 0.03
    days_between_bursts: float = 5.0

    # The hosts per region of the most popular repository. The repository of rank n has n ** -popularity_exponent times
    # as many.
    hosts: float = 24.0
    popularity_exponent: float = 0.4
    checks_per_day: float = 4.0  # How often each host requests the manifest without pulling a blob.
    # The fraction of repositories whose manifest is requested hourly by a region that never pulls them.
    scanned_fraction: float = 0.2

    layer_bytes: float = 4e6
    layer_sigma: float = 2.15  # The sigma across all layers.
    repository_sigma: float = 1.9  # The part of that variation that a repository's layers share.
    max_layer_bytes: float = 1e9
    config_bytes: int = 6000
    base_images: int = 12
    days_between_base_versions: float = 10.0  # The mean time between two versions of a base image.
    base_layers: tuple[int, int] = (2, 5)
    own_layers: tuple[int, int] = (2, 8)
    # The probability that a push changes each of the repository's own layers. At least one always changes.
    layer_change_probability: float = 0.6

    link_bytes_per_second: int = 25_000_000  # The inbound bandwidth of each region.
    round_trips_ms: dict[frozenset[str], int] = field(
        default_factory=lambda: {
            frozenset({"eu", "us"}): 80,
            frozenset({"us", "ap"}): 150,
            frozenset({"eu", "ap"}): 220,
            frozenset({"us", "sa"}): 120,
            frozenset({"eu", "sa"}): 200,
            frozenset({"ap", "sa"}): 300,
        }
    )


PARAMETERS = TraceParameters()
