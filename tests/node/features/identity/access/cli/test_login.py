"""Tests for logging in and out, the saved logins, and the choice of a server and of credentials."""

from __future__ import annotations

import asyncio
import getpass
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import httpx
import pytest

from chaos.harness.client import NO_TLS
from chaos.harness.ports import free_ports
from consensus.system import clock
from node.client.connection import open_client
from node.client.logins import logins_file, read_logins, server_url
from node.features.content.history.cli.events import follow_events
from node.features.content.history.events import EventQuery
from tests.support.identity.issuer import CLIENT_ID, FakeIssuer, running_issuer
from tests.support.management import document
from tests.support.terminal import Terminal
from tests.support.terminal import terminal as terminal


@pytest.fixture
def issuer() -> Iterator[FakeIssuer]:
    with running_issuer() as running:
        yield running


async def add_provider(terminal: Terminal, issuer: FakeIssuer, name: str = "corp") -> None:
    spec = {"issuer": issuer.url, "client_id": CLIENT_ID, "device_flow": True}
    await terminal.node.admin.apply(document("OidcProvider", name, spec))


async def test_login_saves_tokens_privately_and_logout_revokes_them(terminal: Terminal) -> None:
    name, password = await terminal.node.user("alice", "reader")
    assert f"Run `meridian login {terminal.url}`" in await terminal.run(f"whoami --server {terminal.url}", code=1)
    assert "password is wrong" in await terminal.run(f"login {terminal.url}", "alice\nwrong\n", code=1)
    assert not read_logins().logins

    assert "as user:alice" in await terminal.run(f"login {terminal.url}", f"{name}\n{password}\n")
    assert await terminal.principal() == "user:alice"
    saved = logins_file().read_text()
    assert password not in saved
    assert (logins_file().stat().st_mode & 0o777, logins_file().parent.stat().st_mode & 0o777) == (0o600, 0o700)
    assert "See `meridian whoami`" in await terminal.run("admin rotate-key", code=1)

    await terminal.run("logout")
    assert await terminal.json("auth list") == []
    logins_file().write_text(saved)
    assert "the session has ended. Run `meridian login 127.0.0.1:" in await terminal.run("whoami", code=1)
    assert await terminal.run("logout") == f"logged out of {terminal.url}\n"


async def test_server_and_credentials_follow_the_documented_order(terminal: Terminal) -> None:
    await terminal.log_in(await terminal.node.user("alice"), "--name first")
    await terminal.log_in(await terminal.node.robot("ci"), "--name second")
    assert (await terminal.principal(), await terminal.principal("--server first")) == ("robot:ci", "user:alice")
    assert await terminal.principal(MERIDIAN_SERVER="first") == "user:alice"
    assert await terminal.principal("--server second", MERIDIAN_SERVER="first") == "robot:ci"
    username, password = await terminal.node.user("bob")
    assert await terminal.principal(MERIDIAN_USERNAME=username, MERIDIAN_PASSWORD=password) == "user:bob"
    assert "$MERIDIAN_USERNAME" in await terminal.run("whoami", MERIDIAN_USERNAME=username, MERIDIAN_PASSWORD=password)
    assert (await terminal.json("whoami"))["credentials"] == "saved login second"

    await terminal.run("auth switch first")
    assert await terminal.principal(f"--server {terminal.url}") == "user:alice"
    assert [each["current"] for each in await terminal.json("auth list")] == [True, False]
    await asyncio.to_thread(Path("meridian.toml").write_text, '[listen]\naddress = "127.0.0.1:9"\n')
    assert "127.0.0.1:9: request failed" in await terminal.run("whoami", code=1)
    assert "use http://127.0.0.1:9 without this login" in await terminal.run("auth switch second")
    await terminal.run("logout")
    assert read_logins().current == ""


async def test_logout_everywhere_ends_the_other_sessions(terminal: Terminal) -> None:
    alice = await terminal.node.user("alice")
    for name in ("a", "b", "c"):
        await terminal.log_in(alice, f"--name {name}")
    await terminal.run("logout a")
    assert await terminal.principal() == "user:alice"
    await terminal.run("logout b --everywhere")
    assert "revoked" in await terminal.run("whoami", code=1)


async def test_token_is_renewed_when_its_key_is_revoked(terminal: Terminal) -> None:
    await terminal.log_in(await terminal.node.robot("ci", "admin"))
    (before,) = read_logins().logins
    await terminal.run("admin rotate-key --revoke")
    assert read_logins().logins == [before]
    assert await terminal.principal() == "robot:ci"
    assert read_logins().logins[0].access_token != before.access_token


async def test_event_stream_survives_the_expiry_of_its_token(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    await terminal.log_in(await terminal.node.user("alice", "admin"))
    (before,), wall_ms = read_logins().logins, clock.wall_ms
    with closing(open_client()) as client:
        stream = follow_events(client, EventQuery(after="latest", types="resource.*"))
        assert await asyncio.to_thread(next, stream) is None
        monkeypatch.setattr(clock, "wall_ms", lambda: wall_ms() + 3_600_000)
        await terminal.node.admin.apply(document("User", "later"))
        event = await asyncio.to_thread(next, filter(None, stream))
    assert event.resource == "User/later"
    assert read_logins().logins[0].access_token != before.access_token


async def test_credentials_are_not_sent_to_other_machines_without_tls(terminal: Terminal) -> None:
    username, password = await terminal.node.user("alice")
    remote = terminal.url.replace("127.0.0.1", "0.0.0.0")  # This is not a loopback address, but it reaches the node.
    variables = {"MERIDIAN_SERVER": remote, "MERIDIAN_USERNAME": username, "MERIDIAN_PASSWORD": password}
    for command in ("whoami", "login", "user create bob"):
        assert "without TLS" in await terminal.run(command, "", 2, **variables)
    assert not terminal.node.audited
    assert await terminal.principal(**variables, MERIDIAN_ALLOW_PLAINTEXT="1") == "user:alice"
    await terminal.run("login --allow-plaintext", "", 0, **variables)
    assert await terminal.principal() == "user:alice"


def test_only_loopback_hosts_default_to_plain_http() -> None:
    hosts = ("localhost:1", "[::1]:1", "127.0.0.2", "example.com", "127.0.0.1.example.com", "localhost@example.com")
    assert [server_url(each).partition(":")[0] for each in hosts] == ["http"] * 3 + ["https"] * 3


async def test_ca_implies_https(terminal: Terminal, tmp_path: Path) -> None:
    host = terminal.url.removeprefix("http://")
    (tmp_path / "ca.crt").write_text("-----BEGIN CERTIFICATE-----\nnot a certificate")
    for command in ("login", "whoami --server"):
        assert f"https://{host}: " in await terminal.run(f"{command} {host} --ca ca.crt", code=1)


async def test_prompt_without_a_terminal_names_the_option(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "use --username and --password-stdin" in await terminal.run(f"login {terminal.url}", code=2)
    monkeypatch.setattr("click.prompt", lambda *_, **__: getpass.fallback_getpass())  # type: ignore[attr-defined]
    assert "use --password-stdin" in await terminal.run(f"user create bob --server {terminal.url}", "visible\n", code=2)


async def test_config_init_names_a_missing_directory(terminal: Terminal) -> None:
    assert "the directory absent does not exist" in await terminal.run("config init absent/meridian.toml", code=1)


async def test_browser_login_accepts_only_its_own_redirect(
    terminal: Terminal, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses, answer = [], {"error": "access_denied"}

    def browse(url: str) -> None:
        query = dict(parse_qsl(urlsplit(url).query))
        issuer.sign_in(url)
        for fields in ({"state": "forged", "code": "forged"}, {"state": query["state"], **answer}):
            response = httpx.get(query["redirect_uri"], params=fields, trust_env=False, verify=NO_TLS)
            statuses.append(response.status_code)

    monkeypatch.setattr("webbrowser.open", browse)
    await add_provider(terminal, issuer)
    assert "refused the login: 'access_denied'" in await terminal.run(f"login {terminal.url}", code=1)
    answer = {"code": "foreign", "iss": "https://other.example"}
    assert "another identity provider" in await terminal.run(f"login {terminal.url}", code=1)
    answer = {"code": "genuine"}
    assert f"\n  {issuer.url}/authorization?" in await terminal.run(f"login {terminal.url}")
    assert await terminal.principal() == "user:corp/alice"
    assert statuses[0] == 400
    assert [each.form["code"] for each in issuer.requests if "code" in each.form] == ["genuine"]

    await add_provider(terminal, issuer, "other")
    assert "choose one of corp, other" in await terminal.run("login", code=2)


@pytest.mark.parametrize("sends_iss", [False, True])
async def test_browser_login_refuses_the_code_of_a_provider_that_sends_no_iss(
    terminal: Terminal, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch, sends_iss: bool
) -> None:
    async def log_in(path: str, iss: str = "", code: int = 0) -> str:
        def browse(url: str) -> None:
            query = httpx.URL(url).params
            reply = {"state": query["state"], "code": issuer.sign_in(url), "iss": iss}
            httpx.get(httpx.URL(query["redirect_uri"]).join(path), params=reply, trust_env=False, verify=NO_TLS)

        monkeypatch.setattr("webbrowser.open", browse)
        return await terminal.run(f"login {terminal.url} --provider corp", code=code)

    issuer.discovery["authorization_response_iss_parameter_supported"] = sends_iss
    await add_provider(terminal, issuer)
    await terminal.node.admin.apply(document("OidcProvider", "honest", {"issuer": "https://a.test", "client_id": "a"}))
    for path in ("/callback", "/callback/provider/honest"):
        assert "another identity provider" in await log_in(path, code=1)
    assert not issuer.count("/token")

    await (log_in("/callback", issuer.url) if sends_iss else log_in("/callback/provider/corp"))
    assert await terminal.principal() == "user:corp/alice"


async def test_browser_login_uses_one_port_unless_it_is_taken(
    terminal: Terminal, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports = []

    def browse(url: str) -> None:
        query = httpx.URL(url).params
        ports.append(httpx.URL(query["redirect_uri"]).port)
        reply = {"state": query["state"], "code": issuer.sign_in(url)}
        httpx.get(query["redirect_uri"], params=reply, trust_env=False, verify=NO_TLS)

    (port,) = free_ports(1)
    monkeypatch.setattr("node.features.identity.access.cli.sso.CLI_PORT", port)
    monkeypatch.setattr("webbrowser.open", browse)
    await add_provider(terminal, issuer)
    with socket.create_server(("127.0.0.1", port)):
        assert f"cannot listen on port {port}" in await terminal.run(f"login {terminal.url}")
        assert "change --port" in await terminal.run(f"login --port {port}", code=1)
    await terminal.run("login")
    assert [used == port for used in ports] == [False, True]


async def test_device_login_polls_until_it_is_approved(
    terminal: Terminal, issuer: FakeIssuer, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses, errors = [], ["authorization_pending", "slow_down"]

    def sleep(seconds: int) -> None:
        pauses.append(seconds)
        issuer.responses = {"/token": (400, {"error": errors.pop(0)})} if errors else {}

    monkeypatch.setattr("node.features.identity.access.cli.sso.time", SimpleNamespace(sleep=sleep))
    assert "needs an OIDC provider" in await terminal.run(f"login {terminal.url} --device", code=1)
    await terminal.node.admin.apply(document("OidcProvider", "corp", {"issuer": issuer.url, "client_id": CLIENT_ID}))
    assert "Log in without --device" in await terminal.run(f"login {terminal.url} --device", code=1)
    await add_provider(terminal, issuer)
    assert "the code ABCD" in await terminal.run(f"login {terminal.url} --device")
    assert (pauses, await terminal.principal()) == ([5, 5, 10], "user:corp/alice")
    errors.append("access_denied")
    await terminal.run("login --device", code=1)


async def test_workload_login_reads_its_token_file_again(
    terminal: Terminal, issuer: FakeIssuer, tmp_path: Path
) -> None:
    spec = {"issuer": issuer.url, "audience": CLIENT_ID, "claims": {"sub": ["id-1"]}}
    await terminal.node.admin.apply(document("WorkloadIdentity", "ci", spec))
    (tmp_path / "token").write_text(f"{issuer.token()}\n")
    await terminal.run(f"login {terminal.url} -u workload+ci --token-file token")
    await terminal.node.admin.post("/auth/signing-keys", revoke=True)
    (tmp_path / "token").write_text(issuer.token(sub="another"))
    await terminal.run("whoami", code=1)
    (tmp_path / "token").write_text(issuer.token())
    assert await terminal.principal() == "workload:ci"
    assert "the session was not ended" in await terminal.run("logout")
