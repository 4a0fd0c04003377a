"""The systems around the cluster, in one HTTP server: an upstream, a mirror's target and the webhooks' receivers."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from aiohttp import web

from chaos.checkers.finding import Finding
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, build_index, descriptor_of, digest_of
from chaos.system.content import blobs_of, new_image
from chaos.system.recorder import Recorder

UPSTREAM_REPOSITORY = "library"
UPSTREAM_TAGS = ("stable", "edge")

_WEBHOOK_FAILURE_INTERVAL = 20  # One in this many deliveries is refused.


class ExternalSystems:
    """A minimal registry and a receiver of webhooks. `tags` has the digest of each tag by repository."""

    def __init__(self, recorder: Recorder, rng: Random) -> None:
        self.tags: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._recorder = recorder
        self._rng = rng
        self._content: dict[tuple[str, str], bytes] = {}
        self._referrers: defaultdict[str, set[bytes]] = defaultdict(set)
        self._attempts = 0
        for tag in UPSTREAM_TAGS:
            self.publish(tag)

    def publish(self, tag: str) -> None:
        """Move a tag of the upstream to a new image."""
        image = new_image(UPSTREAM_REPOSITORY, self._rng)
        for content in (image.manifest, image.config, image.layer):
            self._content[UPSTREAM_REPOSITORY, digest_of(content)] = content
        self.tags[UPSTREAM_REPOSITORY][tag] = image.digest
        self._recorder.history.published.setdefault(tag, []).append(image.digest)

    @asynccontextmanager
    async def serving(self, host: str) -> AsyncIterator[str]:
        """Serve on a free port of `host`, and yield the URL."""
        application = web.Application()
        manifest = "/v2/{repository:.+}/manifests/{reference}"
        uploads = "/v2/{repository:.+}/blobs/uploads/"
        routes = [
            web.post("/hooks/{name}", self._receive_event),
            web.get("/v2/", self._ping),
            web.get("/v2/{repository:.+}/referrers/{reference}", self._list_referrers),
            web.get("/v2/{repository:.+}/tags/list", self._list_tags),
            web.get("/v2/{repository:.+}/blobs/{reference}", self._get),
            web.get(manifest, self._get),
            web.put(manifest, self._put_manifest),
            web.delete(manifest, self._delete_tag),
            web.post(uploads, self._start_upload),
            web.put(uploads, self._put_blob),
        ]
        application.add_routes(routes)
        runner = web.AppRunner(application, shutdown_timeout=0.1, handler_cancellation=True)
        await runner.setup()
        try:
            await web.TCPSite(runner, host, 0).start()
            yield f"http://{host}:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()

    async def _receive_event(self, request: web.Request) -> web.Response:
        cursor = int((await request.json())["data"]["cursor"])
        self._attempts += 1
        if self._attempts % _WEBHOOK_FAILURE_INTERVAL == 0:
            self._recorder.effects["webhook retry"] += 1
            return web.Response(status=503)
        self._recorder.history.deliveries.setdefault(request.match_info["name"], []).append(cursor)
        return web.Response()

    async def _ping(self, _: web.Request) -> web.Response:
        return web.Response()

    async def _list_referrers(self, request: web.Request) -> web.Response:
        referrers = self._referrers.get(request.match_info["reference"], ())
        descriptors = [descriptor_of(manifest, IMAGE_MANIFEST) for manifest in referrers]
        return web.Response(body=build_index(descriptors), content_type=IMAGE_INDEX)

    async def _list_tags(self, request: web.Request) -> web.Response:
        repository = request.match_info["repository"]
        return web.json_response({"name": repository, "tags": sorted(self.tags[repository])})

    async def _get(self, request: web.Request) -> web.Response:
        repository = request.match_info["repository"]
        reference = request.match_info["reference"]
        digest = self.tags[repository].get(reference, reference)
        content = self._content.get((repository, digest))
        if content is None:
            return web.Response(status=404)
        return web.Response(body=content, content_type=IMAGE_MANIFEST, headers={"Docker-Content-Digest": digest})

    async def _start_upload(self, request: web.Request) -> web.Response:
        return web.Response(status=202, headers={"Location": request.path})

    async def _put_blob(self, request: web.Request) -> web.Response:
        content = await request.read()
        digest = digest_of(content)
        if digest in self._recorder.restricted_blobs:
            self._recorder.report(Finding("residency", "the mirror", f"it sent the blob {digest}"))
        self._content[request.match_info["repository"], digest] = content
        return web.Response(status=201)

    async def _put_manifest(self, request: web.Request) -> web.Response:
        repository = request.match_info["repository"]
        reference = request.match_info["reference"]
        content = await request.read()
        digest = digest_of(content)
        if any((repository, blob) not in self._content for blob in blobs_of(content)):
            self._recorder.report(Finding("mirror", f"{repository}@{digest}", "it arrived without intact blobs"))

        self._content[repository, digest] = content
        if reference != digest:
            self.tags[repository][reference] = digest
            self._recorder.history.mirrored.append((repository, digest))

        headers = {"Docker-Content-Digest": digest}
        if subject := json.loads(content).get("subject"):
            self._referrers[subject["digest"]].add(content)
            headers["OCI-Subject"] = subject["digest"]
        return web.Response(status=201, headers=headers)

    async def _delete_tag(self, request: web.Request) -> web.Response:
        self.tags[request.match_info["repository"]].pop(request.match_info["reference"], None)
        self._recorder.effects["mirror deletion"] += 1
        return web.Response(status=202)
