"""A gateway's decisions on copies, run against members that are simulated on virtual time."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from itertools import count

from consensus.model.names import RepositoryName
from consensus.model.residency import NONE_DENIED
from consensus.state.commands.blobs import BlobDescriptor
from consensus.system import clock
from consensus.system.hold import start_hold
from node.registry.policy import DEFAULT_WAIT_SECONDS
from replication.copies.messages import KeepResponse, PushWait
from replication.copies.targets import Targets
from replication.copies.uploads import UploadCopier
from replication.copies.waiting_push import PushedBlob, WaitingPush
from replication.peers.link import LinkLimit
from replication.placement.planner import ClusterMember, Layout
from replication.timing import TICK_SECONDS
from tests.support.content import numbered_digest

MEMBERS = tuple(ClusterMember(name, name, f"store-{name}") for name in ("eu", "us", "ap"))
EU, US, AP = MEMBERS
WAIT = PushWait(2, DEFAULT_WAIT_SECONDS, False, False, NONE_DENIED)
REPOSITORY = RepositoryName("team/app")
ROUND_TRIP_SECONDS = 0.08
REQUEST_SECONDS = 0.05  # The work of a member for each request, and for each blob that is sent or fetched.
SENT_SECONDS = 0.01
FETCHED_SECONDS = 0.04


class SharedMarks:
    def __init__(self):
        self._expires_at = {}

    def mark(self, name, seconds):
        self._expires_at[name] = clock.monotonic() + seconds

    def is_marked(self, name):
        return clock.monotonic() < self._expires_at.get(name, 0)


class SimulatedMember:
    """Works on one request at a time. A frozen member sends nothing, and a stalled one reports no progress."""

    def __init__(self, member):
        self.member = member
        self.stored = set()
        self.requests = []  # The kind and the digests of each one.
        self.frozen_until = self.stalled_until = 0.0
        self.ready_at = defaultdict(float)  # A request with one of these blobs takes until then.
        self.hides_waits = False  # Such a request gets no reports meanwhile.
        self.fetch_failure = ""
        self._cpu = asyncio.Lock()

    async def respond(self, kind, digests, blob_seconds):
        self.requests.append((kind, digests))
        if kind == "keep" and self.fetch_failure:
            yield KeepResponse(*self.member[:3], reason=self.fetch_failure)
            return
        work = asyncio.create_task(self._store(digests, blob_seconds))
        try:
            while not (await asyncio.wait([work], timeout=TICK_SECONDS))[0]:
                if clock.monotonic() >= self.frozen_until and not self.hides_waits:
                    yield KeepResponse(*self.member[:3], is_last=False)
            yield KeepResponse(*self.member[:3], tuple(digests))
        finally:
            work.cancel()

    async def _store(self, digests, blob_seconds):
        await asyncio.sleep(ROUND_TRIP_SECONDS)
        times = [self.frozen_until, *(max(self.stalled_until, self.ready_at[digest]) for digest in digests)]
        await asyncio.sleep(max(times) - clock.monotonic())
        async with self._cpu:
            await asyncio.sleep(REQUEST_SECONDS + blob_seconds * len(set(digests) - self.stored))
        self.stored.update(digests)


class SimulatedMembers:
    """Implements `Members` for a gateway of eu, to which us is nearer than ap."""

    own = EU

    def __init__(self, *, is_distant=False):
        self._network_seconds = ROUND_TRIP_SECONDS if is_distant else 0.02
        self.eu, self.us, self.ap = map(SimulatedMember, MEMBERS)
        self.marks = SharedMarks()
        self._links = defaultdict(LinkLimit)

    async def layout(self, unreachable):
        members = tuple(member._replace(reachable=member.name not in unreachable) for member in MEMBERS)
        return Layout(members, round_trips={"eu": {"us": 0.08, "ap": 0.2}})

    def keep(self, member, request):
        return getattr(self, member.name).respond("keep", [digest for digest, _ in request.blobs], FETCHED_SECONDS)

    def can_send(self):
        return True

    def send(self, member, blobs):
        self.link(member).record_round_trip(self._network_seconds, self._network_seconds)
        return getattr(self, member.name).respond("send", [blob.digest for blob in blobs], SENT_SECONDS)

    def link(self, member):
        return self._links[member.name]


class SimulatedGateway:
    """The product's `Targets`, `UploadCopier` and `WaitingPush`."""

    _numbers = count(1)

    def __init__(self, members):
        self._queue = asyncio.Lock()
        self.targets = Targets(members, members.marks)
        self.copier = UploadCopier(self.targets, lambda _: WAIT)

    def new_blobs(self, number=5, size_bytes=200_000):
        return [BlobDescriptor(numbered_digest(next(self._numbers)), size_bytes) for _ in range(number)]

    async def upload(self, blob):
        listener = self.copier.listener_for(REPOSITORY, str(blob.digest), blob.size_bytes)
        listener.on_committed(blob)
        await listener.before_response()

    async def put_manifest(self, blobs):
        """Return the warning of the push, and the stores of its new copies."""
        start_hold()
        pushed = {blob.digest: PushedBlob(blob.size_bytes, frozenset([EU.store])) for blob in blobs}
        push = WaitingPush(self.targets, self.copier, REPOSITORY.value, WAIT, pushed)
        warning = await push.try_second_copy()
        assert warning or {digest for digest, _ in push.new_copies} == set(pushed)
        return warning, {store for _, store in push.new_copies}

    async def push(self):
        async with self._queue:  # The gateway admits uploads in their order, while their backlog has room.
            while set(await self.copier.targets_for(REPOSITORY)) & set(self.copier.full_targets()):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            await asyncio.sleep(0.01)
        blobs = self.new_blobs()
        await asyncio.gather(*map(self.upload, blobs))
        return await self.put_manifest(blobs)


@asynccontextmanager
async def simulated_gateway(members):
    gateway = SimulatedGateway(members)
    try:
        yield gateway
    finally:
        await gateway.copier.close()
        await gateway.targets.close()
