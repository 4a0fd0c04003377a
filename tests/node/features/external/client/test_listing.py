"""Lists from registries whose pagination is wrong or missing."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pytest
from yarl import URL

from consensus.model.names import RepositoryName
from consensus.system import clock
from node.features.external.client import listing
from node.features.external.client.client import RegistryClient
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.client.session import RemoteError
from tests.support.content import typed_digest
from tests.support.distribution.memory import registry_writer
from tests.support.distribution.servers import QuietHandler, serving

pytestmark = pytest.mark.e2e

APP = RepositoryName("app")
SUBJECT = typed_digest(b"subject")
PATHS = {"tags": "/v2/app/tags/list", "repositories": "/v2/_catalog", "manifests": f"/v2/app/referrers/{SUBJECT}"}
GOOD_LINK = "{path}?offset={end}"
WRONG_LINKS = [
    "http://[::ffff:1.2]/",
    "/missing",
    "/artifactory{path}?offset={end}",
    "{path}",
    "/v2/other/tags/list",
    "http://[",
    "{path}?offset=0",
]


@dataclass
class Registry:
    """A registry with `count` items and pages of up to `limit`. `failure` is its response for all later pages."""

    count: int = 205
    limit: int = 100
    link: str = ""
    parameters: tuple[str, ...] = ("n", "last")
    failure: tuple[int, bytes] | None = None
    header: str = "Other"

    def respond(self, handler: QuietHandler, field: str) -> None:
        url = URL(handler.path)
        query = {name: value for name, value in url.query.items() if name in (*self.parameters, "offset")}
        start = int(query["last"]) + 1 if "last" in query else int(query.get("offset", 0))
        end = min(self.count, start + min(self.limit, int(query.get("n", self.limit))))
        if url.path != PATHS[field]:
            handler.respond(404)
        elif start and self.failure:
            handler.respond(*self.failure)
        else:
            names = [f"{number:064d}" for number in range(start, end)]
            items = [{"digest": f"sha256:{name}"} for name in names] if field == "manifests" else names
            headers = {self.header: "1"}
            if self.link and end < self.count:
                headers["Link"] = f'<{self.link.format(path=url.path, end=end)}>; rel="next"'
            handler.respond(200, json.dumps({field: items}).encode(), **headers)


async def count_items(registry: Registry, field: str, **options: Any) -> int:
    class Handler(QuietHandler):
        def do_GET(self) -> None:
            registry.respond(self, field)

    with serving(Handler) as address:
        async with registry_writer(address) as target:
            client = RegistryClient(target.session, **options)
            if field == "tags":
                return len(await ImageCopier(client, target).source_tags(APP))
            if field == "repositories":
                return len(await client.repositories())
            return len(await client.referrers(APP, SUBJECT) or ())


@pytest.mark.parametrize("field", ["tags", "repositories"])
@pytest.mark.parametrize(
    "registry",
    [
        *(Registry(link=link) for link in ("", GOOD_LINK, *WRONG_LINKS)),
        *(Registry(count=count, limit=limit) for count in (0, 1, 6) for limit in (1, 2, 3)),
        Registry(count=200, link=GOOD_LINK, parameters=("n",)),
        Registry(count=120, limit=1000, parameters=()),
        Registry(count=200, limit=1000, parameters=(), header="Docker-Distribution-Api-Version"),
    ],
)
async def test_a_list_is_completed(registry: Registry, field: str) -> None:
    assert await count_items(registry, field) == registry.count


@pytest.mark.parametrize("field", PATHS)
async def test_a_link_to_another_host_is_followed_on_the_registry_itself(field: str) -> None:
    assert await count_items(Registry(link=f"http://127.0.0.1:1{GOOD_LINK}", parameters=()), field) == 205


@pytest.mark.parametrize("field", PATHS)
@pytest.mark.parametrize(
    "registry",
    [
        *(Registry(link=link, parameters=()) for link in WRONG_LINKS),
        *(Registry(link=GOOD_LINK, failure=(status, b"{}")) for status in (200, 400, 404, 500)),
        Registry(link=GOOD_LINK, failure=(200, b"<html>")),
        Registry(header="Meridian-Incomplete"),
        Registry(header="Meridian-Stale"),
    ],
)
async def test_a_list_that_cannot_be_completed_is_an_error(registry: Registry, field: str) -> None:
    with pytest.raises((CopyError, RemoteError)):
        await count_items(registry, field)


@pytest.mark.parametrize(
    "registry",
    [
        *(Registry(limit=limit, parameters=()) for limit in (50, 100, 128)),
        *(Registry(limit=limit, parameters=("n",)) for limit in (25, 50, 128)),
        Registry(limit=7, failure=(404, b"")),
    ],
)
async def test_a_silent_limit_without_a_way_to_continue_is_an_error(registry: Registry) -> None:
    with pytest.raises(CopyError, match="may be incomplete"):
        await count_items(registry, "tags")


@pytest.mark.parametrize("parameters", [(), ("n",)])
async def test_a_silent_limit_on_referrers_fails_an_import_unless_lists_are_trusted(
    parameters: tuple[str, ...],
) -> None:
    registry = Registry(parameters=parameters)
    with pytest.raises(RemoteError, match="may be incomplete"):
        await count_items(registry, "manifests", on_unconfirmed_list=print)
    assert await count_items(registry, "manifests", on_unconfirmed_list=print, trust_lists=True) == registry.limit


@pytest.mark.parametrize(
    ("registry", "field", "is_confirmed"),
    [
        *((Registry(limit=37, parameters=("n",)), field, False) for field in PATHS),
        *((Registry(link=GOOD_LINK, parameters=("n",)), field, True) for field in PATHS),
        (Registry(limit=37, parameters=()), "tags", False),
        (Registry(limit=37), "tags", True),
        (Registry(limit=20, parameters=(), header="Docker-Distribution-Api-Version"), "tags", False),
        (Registry(limit=20, parameters=()), "manifests", False),
        (Registry(count=37, parameters=(), header="Docker-Distribution-Api-Version"), "tags", True),
        (Registry(count=37, parameters=()), "manifests", True),
        *((Registry(parameters=(), header="Docker-Distribution-Api-Version"), field, False) for field in PATHS),
        (Registry(limit=37, parameters=(), header="Docker-Distribution-Api-Version"), "repositories", False),
    ],
)
async def test_an_unconfirmed_end_is_reported(registry: Registry, field: str, is_confirmed: bool) -> None:
    unconfirmed: dict[str, int] = {}
    count = await count_items(registry, field, on_unconfirmed_list=unconfirmed.__setitem__)
    assert (count == registry.count) == is_confirmed
    assert unconfirmed == ({} if is_confirmed else {PATHS[field]: count})


async def test_complete_referrers_are_accepted_from_a_registry_without_parameters() -> None:
    class StrictRegistry(Registry):
        def respond(self, handler: QuietHandler, field: str) -> None:
            if "?" in handler.path:
                handler.respond(404)
            else:
                super().respond(handler, field)

    assert await count_items(StrictRegistry(count=50), "manifests") == 50
    assert await count_items(StrictRegistry(count=2), "manifests", on_unconfirmed_list=print) == 2


async def test_trusted_referrers_are_still_completed() -> None:
    class ShortDefaultPage(Registry):
        def respond(self, handler: QuietHandler, field: str) -> None:
            self.limit = 1000 if "n=" in handler.path else 100
            super().respond(handler, field)

    assert await count_items(ShortDefaultPage(), "manifests", trust_lists=True, on_unconfirmed_list=print) == 205


async def tags_of_cataloged_repository(body_of_404: bytes, *, trust_lists: bool = False) -> int:
    class Handler(QuietHandler):
        def do_GET(self) -> None:
            if self.path.startswith(PATHS["repositories"]):
                self.respond(200, b'{"repositories": ["app"]}')
            else:
                self.respond(404, body_of_404)

    with serving(Handler) as address:
        async with registry_writer(address) as target:
            source = RegistryClient(target.session, trust_lists=trust_lists)
            assert await source.repositories() == [APP]
            return len(await ImageCopier(source, target).source_tags(APP))


async def test_a_cataloged_repository_is_empty_only_if_the_registry_or_the_operator_confirms_it() -> None:
    assert await tags_of_cataloged_repository(b'{"errors": [{"code": "NAME_UNKNOWN"}]}') == 0
    assert await tags_of_cataloged_repository(b"<html>", trust_lists=True) == 0
    with pytest.raises(CopyError, match="in its catalog"):
        await tags_of_cataloged_repository(b"<html>")


@pytest.mark.parametrize(
    "link", ["rel=" * 2000, "<a>;x=y" + " " * 8000 + "x", "<" * 8000], ids=["rel", "spaces", "brackets"]
)
async def test_long_links_take_linear_time(link: str) -> None:
    class Handler(QuietHandler):
        def do_GET(self) -> None:
            links = f"Link: {link}\r\n".encode() * 20
            self.wfile.write(b'HTTP/1.0 200 OK\r\nContent-Length: 11\r\n%b\r\n{"tags":[]}' % links)

    with serving(Handler) as address:
        async with registry_writer(address) as target:
            started = clock.thread_cpu_seconds()
            assert await RegistryClient(target.session).tags(APP) == []
            assert clock.thread_cpu_seconds() - started < 1


async def test_false_content_length_does_not_extend_the_deadline() -> None:
    class Handler(QuietHandler):
        def do_GET(self) -> None:
            self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 999999999999999\r\n\r\n")
            self.close_connection = True

    with serving(Handler) as address:
        async with registry_writer(address) as target:
            with pytest.raises(RemoteError, match=f"more than {listing.MAX_PAGE_BYTES} bytes"):
                await RegistryClient(target.session).tags(APP)
