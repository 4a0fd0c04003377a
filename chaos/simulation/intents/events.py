"""The event queue of a run, and the event loop of a simulated process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from random import Random
from typing import Any

from chaos.simulation.leased.event_loop import SimulatedEventLoop
from chaos.simulation.trace import SimulationTrace

_SLOW_JOB_PROBABILITY = 0.02
_MAX_SLOW_JOB_SECONDS = 1.5
_MAX_JOB_SECONDS = 0.004


class EventQueue:
    """The simulated clock, with the random numbers and the trace that all components of a run share."""

    def __init__(self, seed: int) -> None:
        self.now = 1000.0
        self.rng = Random(f"intents/{seed}")
        self.trace = SimulationTrace()
        self.faults_stopped = False
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._serials = count()

    def later(self, seconds: float, call: Callable[[], object]) -> None:
        """Run `call` after `seconds`. Events that are due at the same time run in the order of scheduling."""
        heappush(self._queue, (self.now + seconds, next(self._serials), call))

    def run_for(self, seconds: float) -> None:
        """Run the events of the next `seconds`."""
        end = self.now + seconds
        while self._queue and self._queue[0][0] <= end:
            self.now, _, call = heappop(self._queue)
            call()
        self.now = end

    def is_fault_due(self, probability: float) -> bool:
        """Return True with the given probability, and always False once the faults have stopped."""
        return not self.faults_stopped and self.rng.random() < probability

    def record(self, kind: str, *details: object) -> None:
        """Add an event to the trace."""
        self.trace.add(self.now, kind, *details)


class ProcessLoop(SimulatedEventLoop):
    """The event loop of one process. A job for a thread runs atomically, with a random delay before and after it."""

    def __init__(self, name: str, events: EventQueue) -> None:
        super().__init__(name, lambda seconds, _, call: events.later(seconds, call), lambda: events.now, _call)
        self.is_killed = False
        self._events = events

    def run_in_executor(self, _: Any, job: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]
        """Run a job, unless the process is killed first. As with a thread, cancellation does not stop the job."""
        future = self.create_future()

        def run() -> None:
            if self.is_killed:
                return
            try:
                result = job(*args)
            except OSError as error:
                result = error
            self._events.later(self._job_seconds(), lambda: resolve(future, result))

        self._events.later(self._job_seconds(), run)
        return future

    def kill(self) -> None:
        """End all tasks at once."""
        self.is_killed = True
        self.cancel_tasks()
        self.close()

    def _job_seconds(self) -> float:
        is_slow = self._events.is_fault_due(_SLOW_JOB_PROBABILITY)
        return self._events.rng.uniform(0, _MAX_SLOW_JOB_SECONDS if is_slow else _MAX_JOB_SECONDS)


def resolve(future: asyncio.Future[Any], result: object) -> None:
    """Give a future its result, or its exception if `result` is one. Do nothing if it has been cancelled."""
    if future.done():
        return
    if isinstance(result, Exception):
        future.set_exception(result)
    else:
        future.set_result(result)


def _call(callback: Callable[[], None]) -> None:
    callback()
