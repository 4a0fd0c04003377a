"""Logging in with a password or at an OIDC provider, and logging out."""

from __future__ import annotations

import base64
import hashlib
import re
from urllib.parse import parse_qsl, urlencode

from starlette.responses import RedirectResponse, Response

from consensus.system import entropy
from node.auth.providers.redirects import OWN_PATH_SUFFIX
from node.console.client import Refusal, SessionTokens
from node.console.routing import PageGroup
from node.console.view import PREFIX, View
from node.features.identity.access import sessions
from node.schemas.api import ApiRequest

SSO_SECONDS = 600
CALLBACK = "/login/callback"
DONE = "/login/done"

# A browser resolves `..` in a path, even if it is percent-encoded, and would then leave the console.
_OWN_PATH = re.compile(rf"{PREFIX}(?![^?]*/(?:\.|%2[eE]){{2}})(/[!-~]{{0,1000}})")

PAGES = PageGroup(__file__)


@PAGES.get("/login", is_public=True)
async def show_login(view: View) -> Response:
    """Show the password form, and a link for each OIDC provider."""
    if view.config.auth.mode == "none":
        return view.redirect("/")
    providers = await view.api.call(sessions.list_providers, ApiRequest())
    return view.render("login", providers=[provider.name for provider in providers.items if provider.type == "oidc"])


@PAGES.post("/login", is_public=True)
async def log_in(view: View) -> Response:
    """Log in with the password of a local or LDAP user."""
    tokens = await view.api.log_in(view["username"], view.form.get("password", ""))
    return _start_session(view, tokens, view["next"])


@PAGES.get("/login/sso", is_public=True)
async def start_single_sign_on(view: View) -> Response:
    """Start the code flow with PKCE (RFC 7636). Its state is in a cookie, so any region can finish it."""
    state = entropy.token_bytes(16).hex()
    verifier = entropy.token_bytes(32).hex()
    challenge = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest()).decode().rstrip("=")

    request = sessions.AuthorizationRequest(view["provider"], challenge, view.origin + PREFIX + CALLBACK, state)
    authorization = await view.api.call(sessions.start_authorization, request)

    pending = {"state": state, "verifier": verifier, "provider": view["provider"], "next": view["next"][:500]}
    pending["path"] = authorization.redirect_uri.removeprefix(view.origin)
    view.session.set("sso", urlencode(pending), SSO_SECONDS)
    return RedirectResponse(authorization.url, 303)


@PAGES.get(CALLBACK, is_public=True)
@PAGES.get(CALLBACK + OWN_PATH_SUFFIX, is_public=True)
async def finish_single_sign_on(view: View) -> Response:
    """Exchange the provider's code for tokens, provided that this browser started the login."""
    pending = dict(parse_qsl(view.session.take("sso")))
    if view["state"] != pending.get("state"):
        raise Refusal(403, "this login has expired or was started in another browser. Log in again.")
    if not view["code"]:
        raise Refusal(403, f"the provider refused the login: {view['error_description'] or view['error']}")

    path = view.request.scope["path"]
    if path != pending.get("path", PREFIX + CALLBACK):
        raise Refusal(403, "the authorization code is from another identity provider than the chosen one")

    try:
        tokens = await view.api.request_tokens(
            "authorization_code",
            provider=pending.get("provider", ""),
            code=view["code"],
            iss=view["iss"],
            code_verifier=pending.get("verifier", ""),
            redirect_uri=view.origin + path,
        )
    except Refusal as refusal:  # A 401 would lead to the login page without the reason.
        raise Refusal(403 if refusal.status == 401 else refusal.status, *refusal.problems) from refusal
    return _start_session(view, tokens, pending.get("next", ""))


@PAGES.get(DONE)
async def show_logged_in(view: View) -> Response:
    """End a login for which a form in another tab is waiting."""
    return view.render("logged_in")


@PAGES.post("/logout", is_public=True)
async def log_out(view: View) -> Response:
    """Revoke the session in every region. Without a quorum, only this browser's cookies are deleted."""
    message = "You are logged out."
    try:
        await _revoke_session(view)
    except Refusal as refusal:
        if refusal.status != 401:
            message = f"You are logged out in this browser, but the session could not be revoked: {refusal}"

    view.session.end()
    return view.redirect("/login", message)


async def _revoke_session(view: View) -> None:
    """Raise Refusal unless the session has been revoked. Its status is 401 if neither token is valid."""
    session = view.session
    if session.access_token:
        view.api.authorization = f"Bearer {session.access_token}"
        try:
            await view.api.call(sessions.log_out, sessions.LogoutRequest())
        except Refusal as refusal:
            if refusal.status != 401:
                raise
        else:
            return

    if session.refresh_token:
        await view.api.request_tokens("refresh_token", refresh_token=session.refresh_token)
        await view.api.call(sessions.log_out, sessions.LogoutRequest())


def _start_session(view: View, tokens: SessionTokens, target: str) -> Response:
    view.session.store(tokens)
    if target != PREFIX + DONE:  # The form that waits has the current token.
        view.session.set("csrf", "")
    match = _OWN_PATH.fullmatch(target)
    return view.redirect(match[1] if match else "/")
