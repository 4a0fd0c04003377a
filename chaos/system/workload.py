"""The traffic of the projects. Each request of an action goes to a member of its own, unless the action needs one."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from random import Random

from chaos.harness import oci
from chaos.harness.images import digest_of
from chaos.system import scenario
from chaos.system.client import SystemClient, api_request
from chaos.system.content import WEIGHTS_BYTES, Image, Signer, new_image
from chaos.system.external import UPSTREAM_TAGS, ExternalSystems
from chaos.system.history import Call
from chaos.system.recorder import POLL_SECONDS, eventually
from chaos.system.scenario import APP, BASE, BATCH, FIXED_TAG, HELD, PRODUCTION, RENAMED, STAGING, VAULT, WEIGHTS

Action = Callable[[], Awaitable[object]]

_TAGS = ("a", "b")
_BATCH_TAGS = ("a", "b", "c", "d")
_BURST_REQUESTS = 20
_WARMED_SECONDS = 3600
_EAGER_ACTIONS = 4  # The first actions of each client have short pauses, which shortens a short run.
_EAGER_PAUSE_SECONDS = 5.0


class Workload:
    """The clients of all projects. `durable` is whether APP has a durability rule."""

    def __init__(self, client: SystemClient, external: ExternalSystems, rng: Random, *, durable: bool) -> None:
        self.signer = Signer()
        self.fixed_images = {repository: new_image(repository, rng) for repository in (BASE, HELD, VAULT)}
        self._client = client
        self._recorder = client.recorder
        self._external = external
        self._rng = rng
        self._durable = durable
        self._builds = itertools.count(1)
        self._signatures = itertools.cycle(("valid", "other-key", "valid", "other-image"))
        self._new_names = itertools.cycle(RENAMED[1:])
        self._rule_values = {rule: itertools.cycle(values) for rule, values in scenario.RULE_VALUES.items()}
        self._weights = rng.randbytes(WEIGHTS_BYTES)
        self._warmed_regions = itertools.cycle((scenario.DENIED_REGION, "us", "eu"))
        self._leaving_member = ""
        self._pushes: set[asyncio.Event] = set()

    async def prepare(self) -> None:
        """Set the changing rules, and push the images that never change. Raises Stalled."""
        for rule in scenario.RULE_VALUES:
            await eventually(rule, partial(self._change_rule, rule))
        async with asyncio.TaskGroup() as group:
            for repository, image in self.fixed_images.items():
                push = partial(self.push, repository, FIXED_TAG, image)
                group.create_task(eventually(f"a push to {repository}", push))
            group.create_task(self._build(APP))

    async def run(self, stop: asyncio.Event) -> None:
        """Run the clients until `stop` is set."""
        builds = [partial(self._build, repository) for repository in (APP, VAULT, RENAMED[0])]
        contention: list[Action] = [self._overwrite, self._swap, self._delete_and_roll_back, self._delete_tag]
        clients: list[tuple[float, Sequence[Action]]] = [  # The mean pause in seconds, and the actions.
            (4.0, builds),
            (5.0, contention),
            (5.0, contention),
            (2.0, [self._browse, self._read_everywhere]),
            (2.0, [self._browse, self._browse, self._pull_through_cache]),
            (15.0, [self._release]),
            (30.0, [self._tune_weights]),
            (30.0, [self._warm_region]),
            (12.0, [self._rename]),
            (16.0, [self._burst]),
            (10.0, [self._change_rules]),
            (6.0, [self._read_other_project, self._evade_residency, self._upload_corrupt, self._push_unsigned]),
        ]
        async with asyncio.TaskGroup() as group:
            for pause_seconds, actions in clients:
                group.create_task(_repeat(actions, pause_seconds, Random(self._rng.random()), stop))

    @contextlib.asynccontextmanager
    async def without_single_copies_on(self, member: str) -> AsyncIterator[None]:
        """Send a member only uploads that a durability rule protects, so that its disk can be destroyed."""
        self._leaving_member = member
        try:
            for finished in list(self._pushes):
                await finished.wait()
            yield
        finally:
            self._leaving_member = ""

    # Pushing

    async def push(self, repository: str, tag: str, image: Image | None = None, *, if_match: str = "") -> bool:
        """Push an image, by default a new one, and return whether the push was acknowledged."""
        image = image or new_image(repository, self._rng)
        return await self._push(Call("push", repository, tag, image.digest, value=if_match), image)

    async def _push(self, call: Call, image: Image) -> bool:
        if call.repository == VAULT:
            self._recorder.restricted_blobs.update(map(digest_of, (image.config, image.layer)))
        request = oci.put_manifest(call.repository, call.tag or image.digest, image.manifest)
        if call.kind == "push":
            request = request.with_headers(oci.precondition(call.value))

        call.prepared = self._recorder.now
        finished = asyncio.Event()
        self._pushes.add(finished)
        try:
            has_config = await self._upload_if_absent(call.repository, image.config)
            if has_config and await self._upload_in_chunks(call.repository, image.layer):
                await self._client.call(call, request)
        finally:
            self._pushes.remove(finished)
            finished.set()
        return call.is_ok

    def _new_upload(self, repository: str) -> Call:
        excluded = "" if self._durable and repository == APP else self._leaving_member
        return Call("upload", repository, member=self._client.choose_member(repository, excluded=excluded))

    async def _upload_if_absent(self, repository: str, content: bytes) -> bool:
        lookup = Call("find-blob", repository)
        await self._client.call(lookup, oci.get_blob(repository, digest_of(content)).as_head())
        if lookup.is_ok and lookup.stale is None and not self._leaving_member:
            return True

        upload = self._new_upload(repository)
        await self._client.call(upload, oci.post_blob(repository, content))
        return upload.is_ok

    async def _upload_in_chunks(self, repository: str, content: bytes) -> bool:
        start = self._new_upload(repository)
        reply = await self._client.call(start, oci.start_upload(repository))
        if not start.is_ok:
            return False

        half = len(content) // 2
        chunk = Call("continue-upload", repository, prepared=start.start)
        reply = await self._client.call(chunk, oci.patch_upload(reply.headers["location"], content[:half], range(half)))
        if not chunk.is_ok:
            return False

        last = Call("continue-upload", repository, prepared=start.start)
        await self._client.call(last, oci.finish_upload(reply.headers["location"], digest_of(content), content[half:]))
        if last.is_ok and scenario.region_of(last.member) != scenario.region_of(start.member):
            self._recorder.effects["upload across regions"] += 1
        return last.is_ok

    # Ordinary use

    async def _build(self, repository: str) -> None:
        for _ in range(2):
            await self.push(repository, f"{scenario.BUILD_PREFIX}{next(self._builds)}")

    async def _tune_weights(self) -> None:
        """Push a layer that differs little from the last one, after pulling one that regions have rebuilt."""
        listing = await self._client.list_tags(WEIGHTS)
        if listing.result:
            await self._client.pull(WEIGHTS, self._rng.choice(listing.result.split()))

        image = new_image(WEIGHTS, self._rng, self._weights)
        self._recorder.large_blobs.add(digest_of(image.layer))
        await self.push(WEIGHTS, f"{scenario.BUILD_PREFIX}{next(self._builds)}", image)

    async def _warm_region(self) -> None:
        """Warm a region with the images that were just pulled, which include those that a residency rule covers."""
        path = f"/regions/{next(self._warmed_regions)}/warming"
        job = await self._client.try_manage(path, {"since_seconds": _WARMED_SECONDS})
        while job and job["state"] == "running":
            await asyncio.sleep(POLL_SECONDS)
            job = await self._client.try_manage(path)
        if job and job["state"] == "succeeded" and job["progress"]["images"]:
            self._recorder.effects["warming"] += 1

    async def _overwrite(self) -> None:
        tag = self._rng.choice(_TAGS)
        await self.push(APP, tag)
        await self._client.pull(APP, tag)

    async def _swap(self) -> None:
        """Race two conditional pushes, of which at most one may succeed."""
        read, *_ = await self._client.pull(APP, self._rng.choice(_TAGS))
        await asyncio.gather(*(self.push(APP, read.tag, if_match=read.result) for _ in range(2)))

    async def _delete_tag(self) -> None:
        tag = self._rng.choice(_TAGS)
        await self._client.call(Call("delete-tag", APP, tag), oci.delete_manifest(APP, tag))
        await self._client.list_tags(APP)

    async def _delete_and_roll_back(self) -> None:
        read, *_ = await self._client.pull(APP, self._rng.choice(_TAGS))
        if not read.is_ok or read.stale is not None:
            return
        await self._client.call(Call("delete-image", APP, digest=read.result), oci.delete_manifest(APP, read.result))
        await asyncio.sleep(self._rng.expovariate(1))

        request = api_request("/rollbacks", {"repositories": APP, "tags": read.tag, "to": read.result})
        await self._client.call(Call("rollback", APP, read.tag, read.result, prepared=read.start), request)
        await self._client.pull(APP, read.tag)

    async def _browse(self) -> None:
        listing = await self._client.list_tags(self._rng.choice((APP, PRODUCTION, VAULT, BATCH, *RENAMED)))
        if listing.result:
            await self._client.pull(listing.repository, self._rng.choice(listing.result.split()))

    async def _read_everywhere(self) -> None:
        """Read without a pause, which reveals a member that shows a write earlier or later than the others."""
        for member in self._rng.sample(scenario.MEMBERS, len(scenario.MEMBERS)):
            await self._client.list_tags(APP, member=member)

    async def _pull_through_cache(self) -> None:
        tag = self._rng.choice(UPSTREAM_TAGS)
        if self._rng.random() < 0.3:
            self._external.publish(tag)
        await self._client.pull(scenario.CACHE, tag)

    async def _release(self) -> None:
        """Push, sign and promote an image. Every other signature has the right form, but must not be trusted."""
        image = new_image(STAGING, self._rng)
        if not await self.push(STAGING, "candidate", image):
            return

        variant = next(self._signatures)
        signer = Signer() if variant == "other-key" else self.signer
        signed_digest = digest_of(b"another image") if variant == "other-image" else image.digest
        call = Call("sign", STAGING, digest=image.digest, value=variant)
        if await self._push(call, signer.sign(image, signed_digest)):
            await self._promote(Call("promote", PRODUCTION, "live", image.digest, STAGING))
            await self._client.pull(PRODUCTION, "live")

    async def _promote(self, call: Call) -> None:
        image = {"source": f"{call.source}@{call.digest}", "target": f"{call.repository}:{call.tag}"}
        await self._client.call(call, api_request("/promotions", {"images": [image]}))

    async def _rename(self) -> None:
        """Rename a repository while builds are pushed to it. Then delete it, so that its name becomes free again."""
        old = RENAMED[0]
        new = next(self._new_names)
        request = api_request(f"/repository-renames/{old}", {"target": new})
        for _ in range(2):  # The second attempt finds the new name in use.
            await self.push(old, "latest")
            await self._client.call(Call("rename", old, value=new, account=scenario.ADMIN), request)
            await self._client.list_tags(old)
            await self._client.list_tags(new)

        await self._client.pull(new, "latest")
        await self._client.call(Call("delete-repository", new), api_request(f"/repository-deletions/{new}", {}))

    # Rules, and attempts to break them

    async def _change_rule(self, rule: str) -> bool:
        call = Call("set-rule", tag=rule, value=next(self._rule_values[rule]))
        document = scenario.changing_rule(rule, call.value, self.fixed_images[HELD].digest)
        await self._client.call(call, api_request("/apply", {"resources": [document]}))
        return call.is_ok

    async def _change_rules(self) -> None:
        await self._change_rule(scenario.GUEST_RULE)
        await self._pull_everywhere(BASE, scenario.GUEST)
        await self._change_rule(scenario.QUOTA_RULE)

    async def _pull_everywhere(self, repository: str, account: str = "") -> None:
        pull = partial(self._client.pull, repository, FIXED_TAG, account=account)
        await asyncio.gather(*(pull(member=member) for member in scenario.MEMBERS))

    async def _push_unsigned(self) -> None:
        await self.push(PRODUCTION, "unsigned")
        await self._client.pull(PRODUCTION, "unsigned")
        await self._change_rule(scenario.HOLD_RULE)
        await self._pull_everywhere(HELD)

    async def _burst(self) -> None:
        """Race for the rest of a quota through several regions, amid many other requests of the same project."""
        pushes = [self.push(BATCH, tag) for tag in _BATCH_TAGS]
        listings = [self._client.list_tags(BATCH) for _ in range(_BURST_REQUESTS)]
        await asyncio.gather(*pushes, *listings)
        for tag in self._rng.sample(_BATCH_TAGS, 2):
            await self._client.call(Call("delete-tag", BATCH, tag), oci.delete_manifest(BATCH, tag))

    async def _read_other_project(self) -> None:
        await self._client.pull(BASE, FIXED_TAG, account="batch")
        await self._client.list_tags(BASE, account="batch")
        await self._pull_fixed_layer(Call("pull-blob", BASE, account="batch"))
        await self._copy_to_batch(BASE, "batch")

    async def _evade_residency(self) -> None:
        member = f"{scenario.DENIED_REGION}-1"
        await self._pull_fixed_layer(Call("pull-blob", VAULT, member=member))
        upload = oci.post_blob(VAULT, self.fixed_images[VAULT].layer)
        await self._client.call(Call("upload", VAULT, member=member), upload)
        await self._copy_to_batch(VAULT, scenario.ADMIN)

    async def _pull_fixed_layer(self, call: Call) -> None:
        image = self.fixed_images[call.repository]
        call.digest = image.digest
        await self._client.pull_blob(call, digest_of(image.layer))

    async def _copy_to_batch(self, source: str, account: str) -> None:
        image = self.fixed_images[source]
        mount = oci.mount_blob(BATCH, digest_of(image.layer), source)
        await self._client.call(Call("mount", BATCH, source=source, account=account), mount)
        await self._promote(
            Call("promote", BATCH, self._rng.choice(_BATCH_TAGS), image.digest, source, account=account)
        )

    async def _upload_corrupt(self) -> None:
        layer = self.fixed_images[BASE].layer
        await self._client.call(Call("corrupt-upload", BASE), oci.post_blob(BASE, layer[::-1], digest_of(layer)))


async def _repeat(actions: Sequence[Action], pause_seconds: float, rng: Random, stop: asyncio.Event) -> None:
    """Run all of the actions in a random order, again and again, so that even a short run has each of them."""
    remaining: list[Action] = []
    for count in itertools.count(1):
        remaining = remaining or rng.sample(actions, len(actions))
        await remaining.pop()()
        max_seconds = 2 * pause_seconds if count > _EAGER_ACTIONS else _EAGER_PAUSE_SECONDS
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(stop.wait(), rng.uniform(0, max_seconds))
            return
