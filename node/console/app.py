"""The console as an ASGI application: routing, logins, forms, error pages and security headers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl, urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import compile_path
from starlette.types import ASGIApp, Receive, Scope, Send

from consensus.errors import InvalidName
from consensus.system import clock
from node.config.schema import Config
from node.console.client import ConsoleClient, Refusal, SessionTokens
from node.console.pages import (
    access,
    activity,
    advisories,
    images,
    login,
    operations,
    overview,
    registries,
    repositories,
    retention,
    rules,
    security,
    settings,
    webhooks,
)
from node.console.rendering import STATIC_FILES, STATIC_VERSION
from node.console.session import BrowserSession
from node.console.view import PREFIX, ConsolePage, View, page
from node.features.identity.access.sessions import get_identity
from node.http import request as http
from node.http.errors import ClientClosedRequest
from node.schemas.api import ApiRequest

MAX_FORM_BYTES = 1024 * 1024
MAX_PUBLIC_FORM_BYTES = 16 * 1024
MAX_FORM_FIELDS = 200
FORM_TIMEOUT_SECONDS = 30.0

# Scripts and styles need a nonce and not just this origin, because the origin also serves whatever users have pushed.
_POLICY = (
    "default-src 'none'; script-src 'nonce-{0}'; style-src 'nonce-{0}'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
)
_HEADERS = {
    "x-content-type-options": "nosniff",
    "referrer-policy": "same-origin",
    "cross-origin-opener-policy": "same-origin",
    "cross-origin-resource-policy": "same-origin",
}
_MEDIA_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


@page("GET", "/static/{name}", is_public=True)
async def static_file(view: View) -> Response:
    """Serve a static file. It is cached only under its own version, because regions are upgraded one at a time."""
    if view["name"] not in STATIC_FILES:
        raise Refusal(404, "there is no such file")
    caching = "max-age=31536000, immutable" if view["v"] == STATIC_VERSION else "no-store"
    return Response(
        STATIC_FILES[view["name"]], 200, {"cache-control": caching}, _MEDIA_TYPES[view["name"].split(".")[1]]
    )


_MODULES = (
    login,
    rules,
    retention,
    overview,
    repositories,
    images,
    activity,
    access,
    settings,
    operations,
    webhooks,
    registries,
    advisories,
    security,
)
PAGES = (static_file, *(each for module in _MODULES for each in vars(module).values() if isinstance(each, ConsolePage)))
_ROUTES = [(compile_path(PREFIX + each.path)[0], each) for each in PAGES]


def with_console(app: ASGIApp, config: Config, observer: http.Observer) -> ASGIApp:
    """Return an application that serves the console under /ui/ as a client of `app`, and `app` everywhere else."""

    def dispatch(scope: Scope, receive: Receive, send: Send) -> Any:
        path = scope.get("path", "")
        if path.startswith(f"{PREFIX}/") and scope["type"] == "http":
            return _serve(app, config, observer, http.Request(scope, receive, send))
        if path == PREFIX or (path == "/" and b"text/html" in dict(scope["headers"]).get(b"accept", b"")):
            return RedirectResponse(f"{PREFIX}/", 302, {"vary": "accept"})(scope, receive, send)
        return app(scope, receive, send)

    return dispatch if config.http.console else app


async def _serve(app: ASGIApp, config: Config, observer: http.Observer, record: http.Request) -> None:
    started_at = clock.monotonic()
    request = Request({**record.scope})
    external_url = config.http.external_url.rstrip("/")
    origin = record.base_url
    if external_url and external_url.partition("://")[2] == origin.partition("://")[2]:
        origin = external_url  # The scheme can differ if a proxy that is not trusted terminates TLS.
    api = ConsoleClient(app, record.scope, record.request_id)
    view = View(request, config, origin, api, BrowserSession(request, origin))
    record.route = "console"
    observer.request_started()
    try:
        with suppress(ClientClosedRequest):
            response = await _respond(view, record)
            response.headers.update({**_HEADERS, "content-security-policy": _POLICY.format(view.nonce)})
            response.headers.setdefault("cache-control", "no-store")
            view.session.write(response)
            record.status = response.status_code
            await record.send({"type": "http.response.start", "status": record.status, "headers": response.raw_headers})
            await record.send_body(b"" if record.method == "HEAD" else bytes(response.body), more=False)
    finally:
        record.status = record.status or 499
        observer(record.record(clock.monotonic() - started_at))


async def _respond(view: View, record: http.Request) -> Response:
    pages: dict[str, ConsolePage] = {}
    for pattern, each in _ROUTES:
        if match := pattern.match(record.scope["path"]):
            pages[each.method], view.request.scope["path_params"] = each, match.groupdict()
    try:
        return await _run(view, record, pages)
    except InvalidName as error:
        view.refusal = Refusal(400, str(error))
    except Refusal as refusal:
        view.refusal = refusal
    if view.refusal.status == 401 and not view.is_live:
        target = record.path.decode("latin-1") + (f"?{record.query.decode('latin-1')}" if record.query else "")
        return view.redirect(f"/login?{urlencode({'next': target})}" if "GET" in pages else "/login")
    return view.render("error")


async def _run(view: View, record: http.Request, pages: dict[str, ConsolePage]) -> Response:
    chosen = pages.get("GET" if record.method == "HEAD" else record.method)
    if chosen is None or not chosen.is_public:
        await _identify(view)
    if chosen is None:
        raise (
            Refusal(405, "this address accepts only a form")
            if "POST" in pages
            else Refusal(404, "there is no such page")
        )
    if chosen.method == "GET":
        return await chosen.handler(view)
    form = await _read_form(record, MAX_PUBLIC_FORM_BYTES if chosen.is_public else MAX_FORM_BYTES)
    view.session.check_form(form.pop("csrf", ""))
    view.form = form
    try:
        return await chosen.handler(view)
    except Refusal as refusal:
        if "GET" not in pages or (refusal.status == 401 and not chosen.is_public):
            raise
        # A 401 would need a challenge, and stands for a missing login here.
        view.refusal = Refusal(403, *refusal.problems) if refusal.status == 401 else refusal
        return await pages["GET"].handler(view)


async def _identify(view: View) -> None:
    """Set the user's identity, and renew the access token if necessary. Raise Refusal with 401 if there is no login."""
    session = view.session
    api = view.api
    has_access_token = bool(view.session.access_token)
    try:
        if view.config.auth.mode != "none":
            if has_access_token:
                api.authorization = f"Bearer {session.access_token}"
            elif session.refresh_token:
                session.store(await api.request_tokens("refresh_token", refresh_token=session.refresh_token))
            else:
                raise Refusal(401, "log in to continue")  # noqa: TRY301
        view.identity = await api.call(get_identity, ApiRequest())
    except Refusal as refusal:
        if refusal.status == 401 and has_access_token and session.refresh_token:
            api.authorization = ""
            session.set("access", "")  # The cookie has outlived its token, but the session may still be valid.
            await _identify(view)
            return
        if refusal.status == 401:
            session.store(SessionTokens("", 0))
        raise


async def _read_form(record: http.Request, max_bytes: int) -> dict[str, str]:
    body = bytearray()
    try:
        async with asyncio.timeout(FORM_TIMEOUT_SECONDS):
            async for chunk in record.chunks():
                body += chunk
                if len(body) > max_bytes:
                    raise Refusal(413, f"the form exceeds the limit of {max_bytes} bytes")
        fields = parse_qsl(body.decode(), keep_blank_values=True, errors="strict", max_num_fields=MAX_FORM_FIELDS)
    except TimeoutError as error:
        raise Refusal(408, f"the form did not arrive within {FORM_TIMEOUT_SECONDS:g} s") from error
    except ValueError as error:
        raise Refusal(400, f"expected at most {MAX_FORM_FIELDS} form fields in percent-encoded UTF-8") from error
    return {name: value.replace("\r\n", "\n") for name, value in fields}
