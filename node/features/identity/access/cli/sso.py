"""The client's part of single sign-on. The node talks to the OIDC provider, so the CLI needs no client secret."""

from __future__ import annotations

import base64
import hashlib
import queue
import threading
import time
import webbrowser
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import click

from consensus.system import clock, entropy
from node.auth.providers.redirects import CLI_PORT, cli_redirect_uri
from node.client.api import ApiClient, ApiError, ApiUnavailable
from node.client.output import warn
from node.features.identity.access import sessions

BROWSER_SECONDS = 600.0
SLOW_DOWN_SECONDS = 5
DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code"


def log_in_with_browser(client: ApiClient, provider: str, *, port: int | None, open_browser: bool) -> None:
    """Run the code flow with PKCE (RFC 7636), and receive the code on a loopback port (RFC 8252)."""
    verifier, challenge = _new_verifier()
    state = entropy.token_bytes(16).hex()
    redirects = queue.SimpleQueue[tuple[str, dict[str, str]]]()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            query = dict(parse_qsl(urlsplit(self.path).query))
            if query.get("state") != state:
                self.send_error(400, "This request does not belong to the login that is in progress")
                return

            try:
                self.send_response(200)
                self.send_header("content-type", "text/plain")
                self.end_headers()
                self.wfile.write(b"You can close this page and return to the terminal.\n")
            finally:
                redirects.put((urlsplit(self.path).path, query))

        def log_message(self, format: str, *args: object) -> None:
            """Print nothing, because the request line contains the code."""

    with _listen(port, Handler) as listener:
        redirect_uri = cli_redirect_uri(listener.server_port)
        request = sessions.AuthorizationRequest(
            provider=provider, code_challenge=challenge, redirect_uri=redirect_uri, state=state
        )
        authorization = client.call(sessions.start_authorization, request)
        redirect_uri = authorization.redirect_uri
        url = authorization.url
        click.echo(f"Open this URL in a browser on this machine:\n  {url}", err=True)
        threading.Thread(target=listener.serve_forever, args=(0.05,), daemon=True).start()
        if open_browser and url.startswith(("https://", "http://")):
            threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
        try:
            path, query = redirects.get(timeout=BROWSER_SECONDS)
        except queue.Empty:
            raise click.ClickException("the login was not completed in time; run `meridian login` again") from None
        finally:
            listener.shutdown()
    if "code" not in query:
        reason = query.get("error_description") or query.get("error")
        raise click.ClickException(f"the provider {provider} refused the login: {reason!r}")
    if path != urlsplit(redirect_uri).path:
        raise click.ClickException(f"the authorization code is from another identity provider than {provider}")

    client.request_tokens(
        "authorization_code",
        provider=provider,
        code=query["code"],
        iss=query.get("iss", ""),
        code_verifier=verifier,
        redirect_uri=redirect_uri,
    )


def _listen(port: int | None, handler: type[BaseHTTPRequestHandler]) -> ThreadingHTTPServer:
    """Listen on a loopback port. Without one, use `CLI_PORT`, or else any port, which some providers accept."""
    try:
        return ThreadingHTTPServer(("127.0.0.1", CLI_PORT if port is None else port), handler)
    except OSError as error:
        if port is not None:
            raise click.ClickException(f"cannot listen on port {port}: {error.strerror}; change --port") from None
        warn(
            f"cannot listen on port {CLI_PORT}: {error.strerror}. If the provider rejects the redirect URI, stop the "
            "program that uses this port, such as another `meridian login`."
        )
        return _listen(0, handler)


def log_in_with_device_code(client: ApiClient, provider: str) -> None:
    """Run the device flow (RFC 8628), in which the user approves the login in a browser on any machine."""
    verifier, challenge = _new_verifier()
    device = client.call(
        sessions.start_device_login, sessions.DeviceLoginRequest(provider=provider, code_challenge=challenge)
    )
    url = device.verification_uri_complete or device.verification_uri
    click.echo(f"Open this URL on any device, and enter or confirm the code {device.user_code}:\n  {url}", err=True)
    deadline = clock.monotonic() + device.expires_in
    interval = device.interval
    while clock.monotonic() < deadline:
        time.sleep(interval)
        try:
            client.request_tokens(
                DEVICE_GRANT, provider=provider, device_code=device.device_code, code_verifier=verifier
            )
        except ApiError as error:
            if isinstance(error, ApiUnavailable) or error.problems[0].code == "slow_down":
                interval += SLOW_DOWN_SECONDS
            elif error.problems[0].code != "authorization_pending":
                raise
        else:
            return
    raise click.ClickException("the code has expired; run `meridian login` again")


def _new_verifier() -> tuple[str, str]:
    """Return a PKCE verifier and its S256 challenge."""
    verifier = entropy.token_bytes(32).hex()
    digest = hashlib.sha256(verifier.encode()).digest()
    challenge = base64.urlsafe_b64encode(digest).decode().rstrip("=")
    return verifier, challenge
