"""A browser's session over TLS, when the registry's host name moves to another region."""

from __future__ import annotations

import re
import selectors
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from socketserver import BaseRequestHandler, ThreadingTCPServer

import pytest
from playwright.sync_api import Page, expect

from chaos.harness.access import RBAC, create_user
from chaos.harness.cluster import REGION_NAMES
from tests.e2e.console.conftest import HOST, NARROW, WIDE, accessibility_problems, heading, log_in, submit
from tests.support.certificates import make_certificate
from tests.support.nodes import running_cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


class Relay(ThreadingTCPServer):
    """A TCP relay that stands in for a DNS record. Each new connection goes to the current `target`."""

    daemon_threads = True
    target = ""


class Forwarder(BaseRequestHandler):
    server: Relay

    def handle(self) -> None:
        host, _, port = self.server.target.rpartition(":")
        with (
            suppress(OSError),
            socket.create_connection((host, int(port))) as node,
            selectors.DefaultSelector() as ends,
        ):
            ends.register(node, selectors.EVENT_READ, (node, self.request))
            ends.register(self.request, selectors.EVENT_READ, (self.request, node))
            while True:
                source, sink = ends.select()[0][0].data
                if not (data := source.recv(65536)):
                    return
                sink.sendall(data)


@pytest.fixture
def relay() -> Iterator[Relay]:
    with Relay(("127.0.0.1", 0), Forwarder) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server
        server.shutdown()


def test_session_and_form_survive_a_move_to_another_region(page: Page, relay: Relay, tmp_path: Path) -> None:
    certificate, key = tmp_path / "certificate.pem", tmp_path / "key.pem"
    make_certificate(certificate, key, name=HOST)
    tls = {**RBAC, "listen.tls_certificate": str(certificate), "listen.tls_key": str(key)}
    settings = dict.fromkeys(REGION_NAMES, tls)
    with running_cluster(tmp_path, *REGION_NAMES, gateways=1, settings=settings, relayed=()) as cluster:
        relay.target = cluster["eu"].address
        page.goto(f"https://{HOST}:{relay.server_address[1]}/ui/access")
        log_in(page, create_user(cluster["eu"], "ada", "admin"))
        expect(page.get_by_role("contentinfo")).to_contain_text("in region eu")
        cookies = {each["name"]: each["secure"] and each["httpOnly"] for each in page.context.cookies()}
        assert cookies == {f"__Host-meridian_{name}": True for name in ("access", "refresh", "csrf")}
        page.get_by_label("Name", exact=True).fill("laptop")

        relay.target = cluster["us"].address
        cluster.kill(["eu"])
        robot = {"kind": "Robot", "name": "probe", "spec": {}}
        eventually(lambda: cluster["us"].api("/apply", {"resources": [robot]}).is_success)  # Writes work again.
        submit(page, "Create token")
        expect(page.get_by_text("Store the secret now")).to_be_visible()
        expect(page.get_by_role("contentinfo")).to_contain_text("in region us")

        page.context.clear_cookies(name="__Host-meridian_access")  # The region must also accept the refresh token.
        page.get_by_role("link", name="Done").click()
        expect(page.get_by_role("cell", name="laptop", exact=True)).to_be_visible()


def test_start_page_reports_a_region_that_is_down(page: Page, tmp_path: Path) -> None:
    settings = dict.fromkeys(REGION_NAMES, RBAC)
    with running_cluster(tmp_path, *REGION_NAMES, gateways=1, settings=settings, relayed=()) as cluster:
        page.goto(f"http://{cluster['eu'].address}/ui/")
        log_in(page, create_user(cluster["eu"], "ada", "auditor"))
        expect(heading(page)).to_have_text("All 3 regions respond")

        schedule = {"destination": "/nowhere", "without_secrets": True}
        cluster["eu"].apply({"kind": "BackupSchedule", "name": "daily", "spec": schedule})
        page.reload()
        expect(page.locator("#problems")).to_contain_text("Error: backup schedule daily does not work")
        expect(page.locator("#problems")).not_to_contain_text("not checked completely")

        cluster.kill(["us"])
        expect(heading(page)).to_have_text("Region us does not respond")
        page.reload()
        expect(page.locator("#problems")).to_contain_text(re.compile(r"Error: .*\bus\b"))
        expect(page.locator("#traffic")).to_contain_text("which did not respond")
        assert not accessibility_problems(page, [WIDE, NARROW])
