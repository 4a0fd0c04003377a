"""Freed memory is returned to the operating system."""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from node.runtime import malloc
from tests.support.content import MIB
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * PAGE_BYTES


def run_in_fresh_process(check: Callable[[], object]) -> None:
    """Run a coroutine function of this module in a new interpreter.

    Earlier tests leave free but resident memory in the heap. The allocations would reuse it, so the resident size would
    not grow, and nothing would trigger a trim. The check also changes the malloc settings of its whole process.
    """
    subprocess.run([sys.executable, "-m", "tests.node.runtime.test_malloc", check.__name__], cwd=ROOT, check=True)


def test_free_memory_between_live_allocations_is_released() -> None:
    run_in_fresh_process(fragment_heap_and_wait_for_trim)


def test_buffers_that_threads_have_freed_are_released() -> None:
    run_in_fresh_process(free_buffers_in_threads_and_wait_for_trim)


async def fragment_heap_and_wait_for_trim() -> None:
    trimming = asyncio.create_task(malloc.trim_periodically())
    await asyncio.sleep(0)
    large, small = [], []
    for number in range(4000):
        large.append(b"x" * 60_000)
        small.append(bytes(1000 + number % 2))
    peak_bytes = resident_bytes()
    large.clear()
    await until(lambda: resident_bytes() < peak_bytes - 150 * MIB)
    assert not trimming.done()
    trimming.cancel()


async def free_buffers_in_threads_and_wait_for_trim() -> None:
    malloc.use_one_arena()
    malloc.COLLECT_INTERVAL_SECONDS = 0
    barrier = threading.Barrier(4)

    def use_buffer(size_bytes: int) -> int:
        buffer = b"x" * size_bytes
        barrier.wait()
        return len(buffer)

    initial_bytes = resident_bytes()
    with ThreadPoolExecutor(barrier.parties) as threads:
        for _ in range(2):  # malloc maps the first buffers of this size separately, and takes later ones from the heap.
            list(threads.map(use_buffer, [8 * MIB] * barrier.parties))
        malloc.collect_periodically(asyncio.get_running_loop())
        await until(lambda: resident_bytes() < initial_bytes + 8 * MIB)


if __name__ == "__main__":
    requested_check = globals()[sys.argv[1]]
    asyncio.run(requested_check())
