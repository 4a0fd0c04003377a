"""An asyncio event loop on simulated time, which lets the simulation run the gateway's coroutines unchanged."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from chaos.simulation.network import Scheduler

_MIN_TIMER_SECONDS = 0.008  # Shorter timers fire late, because polling every millisecond would dominate a run.


class SimulatedEventLoop(asyncio.BaseEventLoop):
    """The event loop of one simulated process. The world's event queue runs its callbacks.

    `run_callback` is given each callback to run, so that the process can install its clock. An exception from a
    callback ends the simulation.
    """

    _ready: deque[asyncio.Handle]

    def __init__(
        self,
        name: str,
        schedule: Scheduler,
        now: Callable[[], float],
        run_callback: Callable[[Callable[[], None]], None],
    ) -> None:
        super().__init__()
        self.set_debug(False)
        self.paused_until = 0.0
        self._name = name
        self._schedule = schedule
        self._now = now
        self._run_callback = run_callback
        self._is_scheduled = False

    def time(self) -> float:
        """Return the simulated time."""
        return self._now()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        """Run a callback at the current simulated time."""
        handle = asyncio.Handle(callback, args, self, context)
        self._enqueue(handle)
        return handle

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        """Run a callback at the simulated time `when`, or slightly later."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        self._schedule(max(when - self._now(), _MIN_TIMER_SECONDS), self._name, lambda: self._enqueue(handle))
        return handle

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Raise the exception of a failed callback."""
        if "handle" in context:
            raise context["exception"]

    def cancel_tasks(self) -> None:
        """Cancel all tasks, and run them to their end."""
        while tasks := asyncio.all_tasks(self):
            for task in tasks:
                task.cancel()
            self._run_ready()

    def _enqueue(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            self._ready.append(handle)
            if not self._is_scheduled:
                self._is_scheduled = True
                self._schedule(0.0, self._name, self._run_unless_paused)

    def _run_unless_paused(self) -> None:
        if self._now() < self.paused_until:
            self._schedule(self.paused_until - self._now(), self._name, self._run_unless_paused)
            return
        self._run_ready()
        self._is_scheduled = False

    def _run_ready(self) -> None:
        outer_loop = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            while self._ready:
                handle = self._ready.popleft()
                if not handle.cancelled():
                    self._run_callback(handle._run)
        finally:
            asyncio._set_running_loop(outer_loop)
