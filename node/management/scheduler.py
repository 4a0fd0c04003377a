"""The scheduler of the jobs that are due at a time, such as backups.

A job is one step, which does what is due and returns when it is next due. A test therefore calls `step` with a stepped
clock, and needs no loop.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Coroutine
from typing import Any, ClassVar

from consensus.system import clock
from consensus.system.tasks import task_group
from node.management.controllers import ControllerContext
from node.metadata.watch import Topic


class ScheduledJob(ABC):
    """One run of a controller. Pass the `run` of a subclass to `Controller`, which restarts it after a failure.

    The next step follows at the time that the last one returned, after a change to one of `topics`, when work from
    `start` ends, and at least every 30 seconds. A step must therefore check what is due.
    """

    topics: ClassVar[tuple[Topic, ...]]

    def __init__(self, context: ControllerContext, group: asyncio.TaskGroup) -> None:
        self.context = context
        self._group = group
        self._changes = context.watch(*self.topics)

    @classmethod
    async def run(cls, context: ControllerContext) -> None:
        """Take the job's steps until cancelled, or until a step or its background work raises."""
        async with task_group() as group:
            job = cls(context, group)
            try:
                while True:
                    due_ms = await job.step()
                    await job._changes.wait((due_ms - clock.cluster_ms()) / 1000)
            finally:
                job.close()

    @abstractmethod
    async def step(self) -> float:
        """Do what is due, and return the Unix time in milliseconds at which more is due. That may be infinite."""

    def close(self) -> None:  # noqa: B027
        """Withdraw what the job reports, such as its metrics, because another member may continue it."""

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run long work beside the steps."""
        task = self._group.create_task(work)
        task.add_done_callback(lambda _: self._changes.wake())
