"""Take the steps of a scheduled job under a clock that the test moves."""

from contextlib import asynccontextmanager
from dataclasses import dataclass

from consensus.system import clock
from consensus.system.tasks import task_group
from node.management.scheduler import ScheduledJob
from tests.support.gateway.controllers import controller_context


@dataclass
class SteppedJob:
    job: ScheduledJob
    now_ms: int

    async def step_at(self, time_ms):
        """Set the clock, take one step, and return the time at which the job is next due."""
        self.now_ms = int(time_ms)
        return await self.job.step()


@asynccontextmanager
async def stepped_job(api, job_type, name, monkeypatch):
    """Stop the clock, and yield the job of a controller. The block ends when the job's background work has."""
    async with task_group() as group:
        stepped = SteppedJob(job_type(controller_context(api, name), group), clock.wall_ms())
        monkeypatch.setattr(clock, "wall_ms", lambda: stepped.now_ms)
        yield stepped
    stepped.job.close()
