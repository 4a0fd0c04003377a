"""The CPUs and the memory that this process may use, under the limits of its container or its systemd unit.

The limits come from the process's control group and from all of its ancestors. See cgroups(7).
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

_ROOT = Path("/")


@cache
def usable_cpus(root: Path = _ROOT) -> int:
    """Return the number of CPUs on which this process may run, or its CPU quota rounded up if that is less."""
    if not hasattr(os, "sched_getaffinity"):  # The CLI also runs on macOS and Windows.
        return os.cpu_count() or 1

    limits = [len(os.sched_getaffinity(0))]
    for group in _control_groups(root, "cpu"):
        with suppress(OSError, ValueError):  # In version 2, the quota is "max" if there is none.
            quota, period = (group / "cpu.max").read_text().split()
            limits.append(math.ceil(int(quota) / int(period)))
        with suppress(OSError, ValueError):  # In version 1, it is -1.
            quota = (group / "cpu.cfs_quota_us").read_text()
            period = (group / "cpu.cfs_period_us").read_text()
            if int(quota) > 0:
                limits.append(math.ceil(int(quota) / int(period)))
    return min(limits)


def memory_limit_bytes(root: Path = _ROOT) -> int | None:
    """Return the lowest memory limit that applies to this process, or None if there is none."""
    limits = []
    for group in _control_groups(root, "memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # The file has "max" if there is no limit.
                limits.append(int((group / name).read_text()))
    return min(limits, default=None)


def _control_groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's groups and of their ancestors. In a container, some do not exist."""
    try:
        memberships = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return

    for membership in memberships:
        _, controllers, path = membership.split(":", 2)
        is_version_2 = not controllers
        if is_version_2 or controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controllers
            group = Path(path.lstrip("/"))
            yield from (mount / ancestor for ancestor in (group, *group.parents))
