"""A real Keycloak server with a client for Meridian, and a headless Chromium that signs in to it."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from chaos.harness.ports import free_ports
from tests.support.identity.programs import IDENTITY_TOOLS, find_program, running_program
from tests.support.waiting import eventually

PASSWORD = "a-keycloak-password"
# These are the settings that docs/how-to/set-up-single-sign-on.md describes, except that the CLI may use any port.
_CLIENT = {
    "clientId": "meridian",
    "secret": "client:secret+",
    "redirectUris": ["http://127.0.0.1/*"],
    "attributes": {"pkce.code.challenge.method": "S256", "oauth2.device.authorization.grant.enabled": "true"},
    "protocolMappers": [
        {
            "name": "groups",
            "protocol": "openid-connect",
            "protocolMapper": "oidc-group-membership-mapper",
            "config": {"claim.name": "groups", "full.path": "false", "id.token.claim": "true"},
        }
    ],
}


@dataclass(frozen=True)
class Keycloak:
    url: str
    process: subprocess.Popen[bytes]

    @property
    def spec(self) -> dict[str, Any]:
        """An OidcProvider for the server."""
        client = {"client_id": _CLIENT["clientId"], "client_secret": _CLIENT["secret"]}
        flows = {"scopes": ["profile", "offline_access"], "device_flow": True}
        return {"issuer": f"{self.url}/realms/master", **flows, **client}

    def admin(self, method: str, path: str, body: object = None) -> str:
        """Call the admin API, and return the id of what it has created, if anything."""
        form = {"grant_type": "password", "client_id": "admin-cli", "username": "admin", "password": PASSWORD}
        token = httpx.post(f"{self.spec['issuer']}/protocol/openid-connect/token", data=form, timeout=120).json()
        headers = {"Authorization": f"Bearer {token['access_token']}"}
        url = f"{self.url}/admin/realms/master/{path}"
        response = httpx.request(method, url, json=body, headers=headers, timeout=120)
        assert response.is_success, response.text
        return str(response.headers.get("Location", "")).rpartition("/")[2]

    def add_user(self, name: str, *groups: str) -> str:
        credentials = [{"type": "password", "value": PASSWORD}]
        user = {"username": name, "enabled": True, "groups": groups, "credentials": credentials}
        return self.admin("POST", "users", user)

    def is_ready(self) -> bool:
        with suppress(httpx.TransportError):
            return httpx.get(self.spec["issuer"], timeout=60).is_success
        return False


@contextmanager
def running_keycloak(directory: Path) -> Iterator[Keycloak]:
    (port,) = free_ports(1)
    command = ["kc.sh", "start", "--optimized", "--cache=local", "--hostname-strict=false", "--http-enabled=true"]
    command += [
        "--http-host=127.0.0.1",
        f"--http-port={port}",
        f"--db-url=jdbc:h2:file:{directory}/db;NON_KEYWORDS=VALUE",
    ]
    environment = {
        "JAVA_HOME": str(IDENTITY_TOOLS / "lib/jvm"),
        "JAVA_OPTS_APPEND": "-XX:TieredStopAtLevel=1",
        "KC_BOOTSTRAP_ADMIN_USERNAME": "admin",
        "KC_BOOTSTRAP_ADMIN_PASSWORD": PASSWORD,
    }
    with running_program(command, directory, port, environment) as process:
        keycloak = Keycloak(f"http://127.0.0.1:{port}", process)
        eventually(keycloak.is_ready, 600)
        keycloak.admin("POST", "clients", _CLIENT)
        yield keycloak


def sign_in(directory: Path, url: str, username: str, *, is_device: bool = False) -> str:
    """Sign in at the URL in a new browser, which is driven over WebDriver. Return the text of the last page."""
    (port,) = free_ports(1)
    arguments = ["--headless", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]
    arguments += ["--no-sandbox"] if os.geteuid() == 0 else []
    options = {"binary": find_program("chromium"), "args": arguments}
    capabilities = {"alwaysMatch": {"goog:chromeOptions": options, "timeouts": {"implicit": 60_000}}}
    with (
        running_program(["chromedriver", f"--port={port}"], directory, port),
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=120) as driver,
    ):

        def call(path: str, **body: object) -> Any:
            response = driver.post(path, json=body)
            assert response.is_success, response.text
            return response.json()["value"]

        def element(selector: str) -> str:
            (found,) = call(f"{session}/element", using="css selector", value=selector).values()
            return f"{session}/element/{found}"

        session = f"/session/{call('/session', capabilities=capabilities)['sessionId']}"
        try:
            call(f"{session}/url", url=url)
            call(f"{element('#username')}/value", text=username)
            call(f"{element('#password')}/value", text=PASSWORD)
            call(f"{element('#kc-login')}/click")
            if is_device:
                call(f"{element('[name=accept]')}/click")
            return str(driver.get(f"{element('body:not(:has(form))')}/text").json()["value"])
        finally:
            driver.delete(session)
