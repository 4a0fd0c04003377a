"""Runs many seeds in parallel processes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from multiprocessing import get_context

# Seeds submitted per process at a time. A small batch means that violations are reported early.
_SEEDS_PER_PROCESS = 16
_CHUNK_SIZE = 4


def map_seeds[T](run: Callable[[int], T], first_seed: int, count: int, jobs: int) -> Iterator[T]:
    """Call `run` for `count` seeds starting at `first_seed`, and yield the results in seed order."""
    if jobs == 1:
        yield from map(run, range(first_seed, first_seed + count))
        return
    with _pool(jobs) as pool:
        remaining = iter(range(first_seed, first_seed + count))
        while batch := list(islice(remaining, _SEEDS_PER_PROCESS * jobs)):
            yield from pool.map(run, batch, chunksize=_CHUNK_SIZE)


def map_and_report[Name, T](
    run: Callable[[Name], T], names: Iterable[Name], report: Callable[[T], None], jobs: int
) -> list[T]:
    """Call `run` for each name, and return the results in order.

    Each result is passed to `report` as soon as it and all earlier results are available.
    """
    results = []
    with _pool(jobs) as pool:
        for result in pool.map(run, names):
            report(result)
            results.append(result)
    return results


def _pool(jobs: int) -> ProcessPoolExecutor:
    """Create a process pool that does not fork this process.

    A forked child could wait forever for a lock that another thread held at the time of the fork.
    """
    return ProcessPoolExecutor(jobs, get_context("forkserver"))
