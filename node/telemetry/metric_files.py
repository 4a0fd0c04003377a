"""The files through which the processes of a node share their metrics.

Each process keeps its values in files in a shared directory, so that any process can serve the metrics of the whole
node.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import os
import struct
import time
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from consensus.system import clock
from consensus.system.locks import flock
from node.config import loader

if TYPE_CHECKING:
    from prometheus_client import Gauge, Metric
    from prometheus_client.metrics import MetricWrapperBase

COLLECTORS: list[MetricWrapperBase] = []  # Those that this process has created.

_DIRECTORY_VARIABLE = "PROMETHEUS_MULTIPROC_DIR"
# Values are stored in memory-mapped files. Their disk blocks are allocated up front, because writing to a hole in a
# sparse file raises SIGBUS when the disk is full.
_FILE_SIZES = {"counter": 1 << 19, "histogram": 1 << 20, "gauge_livesum": 1 << 16, "gauge_livemostrecent": 1 << 16}
_RECENT_GAUGE_FILES = "gauge_livemostrecent_*.db"
_EXITED_PID = 0  # The placeholder pid under which the totals of exited processes are stored.
GAUGE_SECONDS = 10.0  # The gauges of a process expire this long after its last heartbeat.
_HEARTBEAT_GAUGE = "last_heartbeat"  # The time of that heartbeat on the monotonic clock. It is not exported.
_LOCK_SECONDS = 0.5
_LOCK_POLL_SECONDS = 0.01


class _StoredGauge(NamedTuple):
    name: str
    value: float
    is_set: bool


@cache
def open_files() -> None:
    """Create the files of this process, unless that has been done.

    If the shared metric files cannot be created, the values stay private to this process. That decision is made here by
    unsetting an environment variable that `prometheus_client` reads on import, so this function must be called before
    anything imports that library.
    """
    directory = loader.environment().get(_DIRECTORY_VARIABLE)
    if directory:
        try:
            _allocate(Path(directory), os.getpid())
        except OSError as error:
            logging.getLogger(__name__).warning("metrics_not_shared", extra={"error": str(error)})
            loader.export(_DIRECTORY_VARIABLE, None)


def prepare_metrics(directory: Path) -> dict[str, str]:
    """Create an empty metrics directory, and return the environment variables that point to it.

    The supervisor calls this before anything else in this module, and passes the variables to every process that it
    starts. The supervisor's own files are allocated now, because it counts restarts, and a full disk may be the very
    reason for a restart.

    Raises:
        OSError: the directory could not be emptied.
    """
    for file in directory.glob("*.db"):
        file.unlink()
    with contextlib.suppress(OSError):  # `open_files` will hit the same error and log it.
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _allocate(directory, os.getpid())
    loader.export(_DIRECTORY_VARIABLE, str(directory))
    return {_DIRECTORY_VARIABLE: str(directory)}


@cache
def _heartbeat_gauge() -> Gauge:
    open_files()
    from prometheus_client import Gauge

    return Gauge(_HEARTBEAT_GAUGE, "", registry=None, multiprocess_mode="livemostrecent")


def renew_gauges() -> None:
    """Keep the gauges of this process for another GAUGE_SECONDS. Before the first call, they do not expire."""
    _heartbeat_gauge().set(clock.monotonic())


def child_ended(pid: int) -> None:
    """Drop the gauges of an exited process, and merge its counters and histograms into the totals.

    As a result, restarts use no extra disk space and counters never decrease. If the disk is full or another process
    holds the lock, the files still count, and a later call merges them. Only the supervisor calls this.
    """
    open_files()
    name = loader.environment().get(_DIRECTORY_VARIABLE)
    if not name:
        return
    directory = Path(name)

    with contextlib.suppress(OSError):
        for file in directory.glob(f"gauge_*_{pid}.db"):
            file.unlink()

    with contextlib.suppress(OSError, struct.error, RuntimeError), _try_lock(directory, 0, shared=False) as is_locked:
        for file in directory.glob("*.db") if is_locked else ():
            prefix, _, owner = file.stem.rpartition("_")
            if int(owner) == _EXITED_PID or Path("/proc", owner).exists():
                continue
            if not prefix.startswith("gauge") and _has_values(file):
                _merge_into(file, directory / f"{prefix}_{_EXITED_PID}.db")
            file.unlink()


def render_metrics() -> tuple[bytes, str]:
    """Return the metrics of the whole node as (body, content type). This blocks for a few milliseconds."""
    open_files()
    from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

    class NodeCollector:
        def collect(self) -> list[Metric]:
            return collect_metrics()

    registry = CollectorRegistry()
    registry.register(NodeCollector())
    return generate_latest(registry), CONTENT_TYPE_LATEST


def collect_metrics() -> list[Metric]:
    """Return the metrics of the whole node. This blocks for a few milliseconds."""
    open_files()
    from prometheus_client import REGISTRY
    from prometheus_client.multiprocess import MultiProcessCollector

    name = loader.environment().get(_DIRECTORY_VARIABLE)
    if not name:
        return list(REGISTRY.collect())
    directory = Path(name)

    # The lock only keeps a merge from being counted twice, so a stopped supervisor is not waited for.
    with _try_lock(directory, _LOCK_SECONDS, shared=True):
        files = _current_files(directory)
        unset = _unset_gauges(files)
        merged = MultiProcessCollector.merge(list(map(str, files)))  # type: ignore[no-untyped-call]

    families = {}
    for collector in COLLECTORS:  # This includes the metrics that have no series yet.
        for family in collector.describe():
            families[family.name] = family
    for family in merged:
        is_set = family.name not in unset
        family.samples = [sample for sample in family.samples if is_set and not math.isnan(sample.value)]
        families[family.name] = family
    families.pop(_HEARTBEAT_GAUGE, None)
    return list(families.values())


def _allocate(directory: Path, pid: int) -> None:
    for prefix, size_bytes in _FILE_SIZES.items():
        with Path(directory, f"{prefix}_{pid}.db").open("ab") as file:
            os.posix_fallocate(file.fileno(), 0, size_bytes)


def _current_files(directory: Path) -> list[Path]:
    """Return the files that have values, without the gauges of silent processes."""
    files = {file for file in directory.glob("*.db") if _has_values(file)}
    for file in directory.glob(_RECENT_GAUGE_FILES):
        if file in files and _has_expired(file):
            _, _, pid = file.stem.rpartition("_")
            files -= {file, directory / f"gauge_livesum_{pid}.db"}
    return sorted(files)


def _has_expired(file: Path) -> bool:
    heartbeats = [gauge.value for gauge in _read_gauges(file) if gauge.name == _HEARTBEAT_GAUGE]
    return bool(heartbeats) and clock.monotonic() - heartbeats[0] > GAUGE_SECONDS


def _unset_gauges(files: list[Path]) -> set[str]:
    """Return the names of the gauges that no process has set. The library reports 0, which would trigger alerts."""
    gauges = [gauge for file in files if file.match(_RECENT_GAUGE_FILES) for gauge in _read_gauges(file)]
    return {gauge.name for gauge in gauges} - {gauge.name for gauge in gauges if gauge.is_set}


def _read_gauges(file: Path) -> Iterator[_StoredGauge]:
    from prometheus_client.mmap_dict import MmapedDict

    with contextlib.suppress(FileNotFoundError):
        for key, value, set_at, _ in MmapedDict.read_all_values_from_file(str(file)):  # type: ignore[no-untyped-call]
            name, *_ = json.loads(key)
            yield _StoredGauge(name, value, is_set=set_at > 0)


def _has_values(file: Path) -> bool:
    try:
        with file.open("rb") as stream:
            return stream.read(4) not in {b"", b"\0\0\0\0"}
    except FileNotFoundError:  # The supervisor removes gauges without the lock.
        return False


def _merge_into(file: Path, totals_file: Path) -> None:
    from prometheus_client.mmap_dict import MmapedDict

    _allocate(totals_file.parent, _EXITED_PID)
    total: Any = MmapedDict(str(totals_file))  # type: ignore[no-untyped-call]
    try:
        for key, value, stamp, _ in MmapedDict.read_all_values_from_file(str(file)):  # type: ignore[no-untyped-call]
            previous, _ = total.read_value(key)
            total.write_value(key, previous + value, stamp)
    finally:
        total.close()


@contextlib.contextmanager
def _try_lock(directory: Path, seconds: float, *, shared: bool) -> Iterator[bool]:
    """Yield whether the directory was locked within `seconds`. The holder of the lock may be stopped for good."""
    deadline = clock.monotonic() + seconds
    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)  # A lock file could not be created on a full disk.
    try:
        while not (is_locked := _flock(descriptor, shared=shared)) and clock.monotonic() < deadline:
            time.sleep(_LOCK_POLL_SECONDS)
        yield is_locked
    finally:
        os.close(descriptor)


def _flock(descriptor: int, *, shared: bool) -> bool:
    try:
        flock(descriptor, shared=shared, wait=False)
    except BlockingIOError:
        return False
    return True
