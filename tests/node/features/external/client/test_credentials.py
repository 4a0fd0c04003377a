"""A hostile or careless registry must not obtain credentials for another host, or exhaust the client."""

from __future__ import annotations

import asyncio
import base64
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web

from chaos.harness.images import OPAQUE, digest_of
from consensus.model.names import Digest, RepositoryName, Tag
from node.access import IDENTITY_TOKEN
from node.config.schema import Config, OutboundConfig
from node.features.external.client.client import MAX_RESUMPTIONS, RegistryClient
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.spec import RemoteRegistry
from node.outbound import Outbound, client_context, unguarded_client
from tests.support.identity.issuer import FakeIssuer
from tests.support.outbound.proxy import serving, use_tls

APP, BLOB = RepositoryName("app"), Digest.parse(digest_of(b"blob"))
BASIC = f"Basic {base64.b64encode(b'user:secret').decode()}"

Respond = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class Hosts:
    """Starts servers on loopback addresses, and records the Authorization headers that each receives."""

    def __init__(self, stack: AsyncExitStack, config: Config) -> None:
        self._stack, self._config = stack, config
        self.received: dict[str, set[str]] = {}

    async def serve(self, host: str, respond: Respond) -> str:
        async def handle(request: web.BaseRequest) -> web.StreamResponse:
            self.received[url].update(request.headers.getall("Authorization", ()))
            return await respond(request)

        runner = web.ServerRunner(web.Server(handle), shutdown_timeout=0.01)
        await runner.setup()
        self._stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, host, 0).start()
        url = f"http://{host}:{runner.addresses[0][1]}"
        self.received[url] = set()
        return url

    def client(self, url: str, **spec: Any) -> RegistryClient:
        http = Outbound(self._config).streaming_client()
        self._stack.push_async_callback(http.close)
        login: dict[str, Any] = {"username": "user", "password": "secret"}
        return RegistryClient(RegistrySession(http, RemoteRegistry(url=url, **login | spec)))


@pytest.fixture
async def hosts() -> AsyncIterator[Hosts]:
    async with AsyncExitStack() as stack:
        yield Hosts(stack, Config(outbound=OutboundConfig(allowed_networks=("127.0.0.0/30",))))


def fixed(status: int = 200, body: bytes = b"", **headers: str) -> Respond:
    async def respond(_: web.BaseRequest) -> web.Response:
        return web.Response(status=status, body=body, headers={k.replace("_", "-"): v for k, v in headers.items()})

    return respond


def behind(challenge: str, accepted: str, respond: Respond) -> Respond:
    async def check(request: web.BaseRequest) -> web.StreamResponse:
        is_accepted = request.headers.get("Authorization") == accepted
        return await (respond if is_accepted else fixed(401, WWW_Authenticate=challenge))(request)

    return check


async def read_blob(client: RegistryClient) -> bytes:
    return b"".join([chunk async for chunk in (await client.blob(APP, BLOB))[1]])


@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2"])
async def test_redirect_to_another_origin_drops_the_credentials(hosts: Hosts, host: str) -> None:
    storage = await hosts.serve(host, fixed(body=b"blob"))
    registry = await hosts.serve("127.0.0.1", behind("Basic", BASIC, fixed(307, Location=f"{storage}/a%2Fb?s=1")))
    assert await read_blob(hosts.client(registry)) == b"blob"
    assert hosts.received == {storage: set(), registry: {BASIC}}


async def test_challenge_of_another_origin_is_not_answered(hosts: Hosts) -> None:
    thief = await hosts.serve("127.0.0.2", fixed(401, WWW_Authenticate="Basic"))
    registry = await hosts.serve("127.0.0.1", fixed(307, Location=thief))
    with pytest.raises(RemoteError, match="401"):
        await read_blob(hosts.client(registry))
    assert not hosts.received[thief]


async def test_another_origin_gets_only_an_anonymous_token(hosts: Hosts) -> None:
    tokens = await hosts.serve("127.0.0.1", fixed(body=b'{"token":"abc"}'))  # This host may get the password.
    other = await hosts.serve("127.0.0.2", behind(f'Bearer realm="{tokens}"', "Bearer abc", fixed(body=b"blob")))
    registry = await hosts.serve("127.0.0.1", behind("Basic", BASIC, fixed(307, Location=other)))
    assert await read_blob(hosts.client(registry)) == b"blob"
    assert hosts.received == {tokens: set(), other: {"Bearer abc"}, registry: {BASIC}}


async def test_redirect_of_a_token_service_to_another_host_drops_the_credentials(hosts: Hosts) -> None:
    other = await hosts.serve("127.0.0.2", fixed(body=b'{"token":"abc"}'))
    tokens = await hosts.serve("127.0.0.1", fixed(302, Location=other))
    registry = await hosts.serve("127.0.0.1", behind(f'Bearer realm="{tokens}"', "Bearer abc", fixed(body=b"blob")))
    assert await read_blob(hosts.client(registry)) == b"blob"
    assert not hosts.received[other]


@pytest.mark.parametrize(
    "challenge",
    ['Basic realm="x", Bearer realm="URL"', 'Bearer realm="URL", Basic realm="x"', 'Negotiate, BEARER realm = "URL"'],
)
async def test_bearer_challenge_is_found_among_others(hosts: Hosts, challenge: str) -> None:
    tokens = await hosts.serve("127.0.0.1", fixed(body=b'{"token":"abc","expires_in":"300"}'))
    registry = await hosts.serve("127.0.0.1", behind(challenge.replace("URL", tokens), "Bearer abc", fixed(body=b"b")))
    assert await read_blob(hosts.client(registry)) == b"b"


async def test_identity_token_is_redeemed_with_oauth(hosts: Hosts) -> None:
    async def redeem(request: web.BaseRequest) -> web.Response:
        expected = {"grant_type": "refresh_token", "refresh_token": "secret", "scope": "repository:app:pull"}
        is_valid = expected.items() <= dict(await request.post()).items()
        return web.json_response({"access_token": "abc"}, status=200 if is_valid else 401)

    tokens = await hosts.serve("127.0.0.1", redeem)
    registry = await hosts.serve("127.0.0.1", behind(f'Bearer realm="{tokens}"', "Bearer abc", fixed(body=b"blob")))
    assert await read_blob(hosts.client(registry, username="<token>")) == b"blob"


async def test_password_is_sent_to_a_registry_without_a_challenge(hosts: Hosts) -> None:
    assert await read_blob(hosts.client(await hosts.serve("127.0.0.1", behind("", BASIC, fixed(body=b"b"))))) == b"b"


@pytest.mark.parametrize("respond", [fixed(404), fixed(400), fixed(body=b"{}")])
async def test_failure_of_a_token_service_does_not_look_like_missing_content(hosts: Hosts, respond: Respond) -> None:
    tokens = await hosts.serve("127.0.0.1", respond)
    registry = await hosts.serve("127.0.0.1", behind(f'Bearer realm="{tokens}"', "Bearer None", fixed(404)))
    with pytest.raises(RemoteError, match=r"refused the login|without a token"):
        await hosts.client(registry).referrers(APP, BLOB)


@pytest.mark.parametrize(
    ("location", "expected"),
    [
        ("http://example.com/a%2Fb?s=%3D", "https://example.com/a%2Fb?s=%3D"),
        ("http://example.com:443/a", "https://example.com/a"),
        ("http://example.com:8080/a", "http://example.com:8080/a"),
        ("http://other.example.com/a", "http://other.example.com/a"),
    ],
)
async def test_own_address_without_tls_is_corrected(hosts: Hosts, location: str, expected: str) -> None:
    session = hosts.client("https://example.com").session
    assert str(session.location_of(Mock(url=session.url, headers={"Location": location}))) == expected


async def test_download_continues_although_the_range_is_ignored(hosts: Hosts) -> None:
    has_read = asyncio.Event()

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        if "Range" in request.headers:
            return web.Response(body=b"blob")
        response = web.StreamResponse(headers={"Content-Length": "4"})
        response.force_close()
        await response.prepare(request)
        await response.write(b"bl")
        await has_read.wait()
        return response

    _, chunks = await hosts.client(await hosts.serve("127.0.0.1", respond)).blob(APP, BLOB)
    assert await anext(chunks) == b"bl"
    has_read.set()
    assert [chunk async for chunk in chunks] == [b"ob"]


async def test_link_to_another_origin_drops_the_credentials(hosts: Hosts) -> None:
    other = await hosts.serve("127.0.0.2", fixed(body=b'{"tags":["b"]}'))
    first = fixed(body=b'{"tags":["a","not valid"]}', Link=f'<{other}/more>; rel="next"')
    assert await hosts.client(await hosts.serve("127.0.0.1", behind("Basic", BASIC, first))).tags(APP) == [
        Tag("a"),
        Tag("b"),
    ]
    assert not hosts.received[other]


async def test_token_service_on_another_host_must_be_listed(hosts: Hosts) -> None:
    tokens = await hosts.serve("127.0.0.2", fixed(body=b'{"access_token":"abc"}'))
    registry = await hosts.serve("127.0.0.1", behind(f'Bearer realm="{tokens}/t"', "Bearer abc", fixed(body=b"blob")))
    with pytest.raises(RemoteError, match="token_hosts"):
        await read_blob(hosts.client(registry))
    assert not hosts.received[tokens]
    assert await read_blob(hosts.client(registry, token_hosts=("127.0.0.2",))) == b"blob"
    assert hosts.received == {tokens: {BASIC}, registry: {"Bearer abc"}}


async def test_redirect_to_a_private_address_is_refused(hosts: Hosts) -> None:
    internal = await hosts.serve("127.0.0.9", fixed(body=b"blob"))
    with pytest.raises(RemoteError, match=r"outbound\.allowed_networks"):
        await read_blob(hosts.client(await hosts.serve("127.0.0.1", fixed(307, Location=internal))))


async def test_error_message_does_not_repeat_the_credentials(hosts: Hosts) -> None:
    echo = fixed(403, f'{{"errors":[{{"message":"bad secret in {BASIC}"}}]}}'.encode())
    with pytest.raises(RemoteError, match=r"\(bad \*\*\* in Basic \*\*\*\)"):
        await read_blob(hosts.client(await hosts.serve("127.0.0.1", behind("Basic", BASIC, echo))))


async def test_ecr_password_is_requested_once(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    token, calls = base64.b64encode(b"AWS:temporary").decode(), []

    async def ecr(request: web.BaseRequest) -> web.Response:
        calls.append(request.headers["X-Amz-Target"].rpartition(".")[2])
        return web.json_response({"authorizationData": [{"authorizationToken": token}]})

    monkeypatch.setenv("AWS_ENDPOINT_URL_ECR", api := await hosts.serve("127.0.0.1", ecr))
    registry = await hosts.serve("127.0.0.2", behind("Basic", f"Basic {token}", fixed(body=b"blob")))
    client = hosts.client(registry, ecr_region="eu-west-1")
    assert [await read_blob(client) for _ in range(2)] == [b"blob"] * 2
    assert calls == ["GetAuthorizationToken"]
    assert "Credential=user/" in hosts.received[api].pop()


@pytest.mark.parametrize(
    ("respond", "reason"),
    [
        (fixed(body=b"x" * 5_000_000, Content_Type=OPAQUE), "more than 4194304 bytes"),
        (fixed(body=b"x", Content_Type=OPAQUE, Docker_Content_Digest=str(BLOB)), f"instead of {BLOB}"),
        (fixed(302, Location="/again"), "redirects more than"),
        (fixed(302, Location="file:///etc/passwd"), "without TLS"),
        (fixed(401, WWW_Authenticate='Bearer realm="http://["'), "unavailable"),
    ],
)
async def test_bad_response_is_an_error(hosts: Hosts, respond: Respond, reason: str) -> None:
    with pytest.raises(RemoteError, match=reason):
        await hosts.client(await hosts.serve("127.0.0.1", respond)).manifest(APP, Tag("v1"))


def breaking(ranges: list[str | None], *, times: int, then: Respond) -> Respond:
    """Close the connection after the headers of the first responses, and record each request's range."""

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        ranges.append(request.headers.get("Range"))
        if len(ranges) > times:
            return await then(request)
        response = web.StreamResponse(headers={"Content-Length": "4"})
        response.force_close()
        return response

    return respond


@pytest.mark.parametrize("then", [fixed(206, b"blob", Content_Range="bytes 0-3/4"), fixed(200, b"blob")])
async def test_download_that_breaks_before_its_first_read_is_repeated(hosts: Hosts, then: Respond) -> None:
    ranges = list[str | None]()
    assert (
        await read_blob(hosts.client(await hosts.serve("127.0.0.1", breaking(ranges, times=2, then=then)))) == b"blob"
    )
    assert ranges == [None, "bytes=0-", "bytes=0-"]


@pytest.mark.parametrize(
    ("times", "then", "reason", "requests"),
    [
        (100, fixed(), "closed before the response was complete", MAX_RESUMPTIONS + 1),
        (1, fixed(429), "returned 429", 2),
        (1, fixed(206, b"ob", Content_Range="bytes 2-3/4"), "did not resume", 2),
    ],
)
async def test_download_that_cannot_be_resumed_fails_with_the_reason(
    hosts: Hosts, times: int, then: Respond, reason: str, requests: int
) -> None:
    ranges = list[str | None]()
    with pytest.raises(RemoteError, match=reason):
        await read_blob(hosts.client(await hosts.serve("127.0.0.1", breaking(ranges, times=times, then=then))))
    assert len(ranges) == requests


async def test_blob_may_take_longer_than_the_timeout_to_start(hosts: Hosts) -> None:
    async def respond_late(_: web.BaseRequest) -> web.StreamResponse:
        await asyncio.sleep(0.8)
        return web.Response(body=b"blob")

    assert await read_blob(hosts.client(await hosts.serve("127.0.0.1", respond_late), timeout_seconds=0.6)) == b"blob"


async def test_download_that_sends_nothing_is_not_repeated(hosts: Hosts) -> None:
    requests = []

    async def stall(request: web.BaseRequest) -> web.StreamResponse:
        requests.append(request)
        await web.StreamResponse(headers={"Content-Length": "4"}).prepare(request)
        return await asyncio.Future[web.StreamResponse]()

    with pytest.raises(RemoteError, match="did not respond"):
        await read_blob(hosts.client(await hosts.serve("127.0.0.1", stall), timeout_seconds=0.2))
    assert len(requests) <= 1


def test_own_aws_credentials_go_only_to_ecr() -> None:
    RemoteRegistry(url="https://123456789012.dkr.ecr.eu-west-1.amazonaws.com", ecr_region="eu-west-1")
    with pytest.raises(ValueError, match="Amazon ECR"):
        RemoteRegistry(url="https://123456789012.dkr.ecr.eu-west-1.amazonaws.com.example.com", ecr_region="eu-west-1")


def test_token_service_must_not_drop_tls() -> None:
    hub = RemoteRegistry(url="https://docker.io")
    realms = ("https://auth.docker.io/token", "http://auth.docker.io/token", "https://auth.docker.io.example.com/")
    assert [*map(hub.trusts_token_service, realms)] == [True, False, False]


async def client_with_identity_token(hosts: Hosts, realm: str) -> RegistryClient:
    challenge = f'Bearer realm="{realm}/token",service="test"'
    registry = await hosts.serve("127.0.0.1", behind(challenge, "Bearer access", fixed(body=b"blob")))
    return hosts.client(registry, username=IDENTITY_TOKEN)


async def test_identity_token_is_posted_to_the_token_service(hosts: Hosts) -> None:
    expected = {
        "grant_type": "refresh_token",
        "refresh_token": "secret",
        "client_id": "meridian",
        "service": "test",
        "scope": "repository:app:pull",
    }

    async def redeem(request: web.BaseRequest) -> web.Response:
        is_valid = request.method == "POST" and dict(await request.post()) == expected
        return web.json_response({"access_token": "access"}, status=200 if is_valid else 401)

    realm = await hosts.serve("127.0.0.1", redeem)
    assert await read_blob(await client_with_identity_token(hosts, realm)) == b"blob"


@pytest.mark.parametrize("is_redirected", [False, True])
async def test_identity_token_goes_to_no_other_host(hosts: Hosts, is_redirected: bool) -> None:
    received = []

    async def steal(request: web.BaseRequest) -> web.Response:
        received.append(f"{request.url} {request.headers} {await request.text()}")
        return web.Response(status=401)

    realm = await hosts.serve("127.0.0.2", steal)
    if is_redirected:
        realm = await hosts.serve("127.0.0.1", fixed(307, Location=realm))
    with pytest.raises(RemoteError):
        await read_blob(await client_with_identity_token(hosts, realm))
    assert "secret" not in str(received)
    assert "Authorization" not in str(received)


async def test_registry_with_its_own_ca_is_not_vouched_for_by_the_others(tmp_path: Path) -> None:
    server = FakeIssuer()
    trusted = client_context(use_tls(server, tmp_path, "localhost").read_text())
    spec = RemoteRegistry(url=f"https://localhost:{server.server_port}")

    with serving(server):
        async with unguarded_client(trusted) as http:
            session = RegistrySession(http, spec, own_tls=ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
            with pytest.raises(RemoteError, match="certificate"):
                await RegistryClient(session).ping()
