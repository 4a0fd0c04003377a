"""The console as an ASGI application: routing, logins, forms, error pages and security headers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any
from urllib.parse import unquote, urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from starlette.routing import compile_path
from starlette.types import ASGIApp, Receive, Scope, Send

from consensus.errors import InvalidName
from consensus.system import clock
from node.config.schema import Config
from node.console.client import ConsoleClient, Refusal
from node.console.rendering import STATIC_FILES, STATIC_VERSION, load_templates
from node.console.repeats import RepeatedSubmission, SubmissionClaim
from node.console.routing import ConsolePage, PageGroup
from node.console.session import BrowserSession
from node.console.submission import MAX_FORM_BYTES, MAX_PUBLIC_FORM_BYTES, Submission, read_submission
from node.console.view import PREFIX, View
from node.http import request as http
from node.http.errors import ClientClosedRequest
from node.management.operation import Operation
from node.runtime.launch import SUBMISSIONS_FILE
from node.schemas.api import ApiRequest, ErrorDetail
from node.schemas.identity import CallerIdentity
from node.supervisor.handles import runtime_directory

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
_MEDIA_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml", "txt": "text/plain"}


_OWN_PAGES = PageGroup(__file__)


@_OWN_PAGES.get("/static/{name}", is_public=True)
async def static_file(view: View) -> Response:
    """Serve a static file. It is cached only under its own version, because regions are upgraded one at a time."""
    name = view["name"]
    if name not in STATIC_FILES:
        raise Refusal(404, "there is no such file")

    caching = "max-age=31536000, immutable" if view["v"] == STATIC_VERSION else "no-store"
    suffix = name.rpartition(".")[2]
    return Response(STATIC_FILES[name], headers={"cache-control": caching}, media_type=_MEDIA_TYPES[suffix])


class Console:
    """The frame with a set of pages. `get_identity` is the operation that identifies the user of each request."""

    def __init__(
        self,
        groups: Sequence[PageGroup],
        get_identity: Operation[ApiRequest, CallerIdentity],
        kind_titles: Mapping[str, str],
    ) -> None:
        groups = (_OWN_PAGES, *groups)
        self.pages = [page for group in groups for page in group.pages]
        self._tabs = [tab for group in groups for tab in group.tabs]
        self._templates = load_templates({group.templates for group in groups}, kind_titles)
        self._patterns = {page.path: compile_path(PREFIX + page.path)[0] for page in self.pages}
        self._get_identity = get_identity

    def mount(self, app: ASGIApp, config: Config, observer: http.Observer) -> ASGIApp:
        """Return an application that serves the console under /ui/ as a client of `app`, and `app` everywhere else."""

        def dispatch(scope: Scope, receive: Receive, send: Send) -> Any:
            path = scope.get("path", "")
            if path.startswith(f"{PREFIX}/") and scope["type"] == "http":
                return self._serve(app, config, observer, http.Request(scope, receive, send))

            is_browser_at_root = path == "/" and b"text/html" in dict(scope["headers"]).get(b"accept", b"")
            if path == PREFIX or is_browser_at_root:
                return RedirectResponse(f"{PREFIX}/", 302, {"vary": "accept"})(scope, receive, send)
            return app(scope, receive, send)

        return dispatch if config.http.console else app

    async def _serve(self, app: ASGIApp, config: Config, observer: http.Observer, record: http.Request) -> None:
        started_at = clock.monotonic()
        request = Request({**record.scope})
        origin = _browser_origin(config, record)
        api = ConsoleClient(app, record.scope, record.request_id)
        view = View(request, config, origin, api, BrowserSession(request, origin), self._templates, self._tabs)

        record.route = "console"
        observer.request_started()
        try:
            with suppress(ClientClosedRequest):
                response = await self._respond(view, record)
                await _send(view, record, response)
        finally:
            record.status = record.status or 499
            observer(record.record(clock.monotonic() - started_at))

    async def _respond(self, view: View, record: http.Request) -> Response:
        """Route a request, and turn a refusal into an error page or a redirect to the login."""
        try:
            return await self._run(view, record)
        except InvalidName as error:
            view.refusal = Refusal(400, str(error))
        except Refusal as refusal:
            view.refusal = refusal

        if view.refusal.status != 401 or view.is_live:
            return view.render("error")
        if "GET" not in self._route(view.request):
            return view.redirect("/login")
        return view.redirect("/login?" + urlencode({"next": view.url}))

    def _route(self, request: Request) -> dict[str, ConsolePage]:
        """Return the handlers of a request's path by their method, and set its path parameters."""
        by_method: dict[str, ConsolePage] = {}
        for page in self.pages:
            if match := self._patterns[page.path].match(request.scope["path"]):
                by_method[page.method] = page
                request.scope["path_params"] = match.groupdict()
        return by_method

    async def _run(self, view: View, record: http.Request) -> Response:
        by_method = self._route(view.request)
        page = by_method.get("GET" if record.method == "HEAD" else record.method)
        if page and page.method == "POST":
            return await self._receive_form(view, record, page)

        if page is None or not page.is_public:
            await self._identify(view)
        if page is None and "POST" in by_method:
            raise Refusal(405, "this address accepts only a form")
        if page is None:
            raise Refusal(404, "there is no such page")
        return await page.handler(view)

    async def _receive_form(self, view: View, record: http.Request, page: ConsolePage) -> Response:
        """Read a form, ask for a login if it needs one, and run its handler."""
        if page.is_public:
            return await self._submit(view, page, await _read_form(view, record))

        try:
            await self._identify(view)
        except Refusal as refusal:
            if refusal.status != 401:
                raise
        submission = await _read_form_of_user(view, record)

        if submission.username:
            try:
                view.session.store(await view.api.log_in(submission.username, submission.password))
            except Refusal as refusal:
                return _ask_for_login(view, submission, refusal.problems)
            await self._identify(view)
        if view.identity is None:
            return _ask_for_login(view, submission)
        return await self._submit(view, page, submission)

    async def _submit(self, view: View, page: ConsolePage, submission: Submission) -> Response:
        """Run the handler of a form at most once. If it is refused, show the form again."""
        file = runtime_directory(view.config) / SUBMISSIONS_FILE
        claim = SubmissionClaim(file, submission.fingerprint(view.request.scope["path"]))
        authorization = view.api.authorization
        view.api.before_change = claim.acquire if submission.render_id and not page.is_public else None
        try:
            return await page.handler(view)
        except RepeatedSubmission:
            back = submission.page.removeprefix(PREFIX) if submission.page.startswith(f"{PREFIX}/") else "/"
            return view.redirect(back, "The form was submitted twice, and the second submission was ignored.")
        except InvalidName as error:
            refusal = Refusal(400, str(error))
        except Refusal as error:
            refusal = error

        await claim.release()
        view.api.before_change = None
        view.api.authorization = authorization
        if refusal.needs_login and not page.is_public:
            return _ask_for_login(view, submission)

        # A 401 would need a challenge, and stands for a missing login here.
        view.refusal = Refusal(403, *refusal.problems) if refusal.status == 401 else refusal
        return await self._show_again(view, submission)

    async def _show_again(self, view: View, submission: Submission) -> Response:
        """Return the page that had a refused form, with the user's input, or an error page if that page is gone."""
        raw_path, _, query = submission.page.partition("?")
        path = unquote(raw_path)
        returned = view
        if path and path != view.request.scope["path"]:
            target = {"path": path, "raw_path": raw_path.encode(), "query_string": query.encode()}
            request = Request({**view.request.scope, **target, "method": "GET", "path_params": {}})
            returned = replace(view, request=request, form={})

        page = self._route(returned.request).get("GET")
        if page and (returned is view or not page.is_public):
            with suppress(Refusal, InvalidName):
                response = await page.handler(returned)
                if not isinstance(response, RedirectResponse):
                    return response
        return view.render("error")

    async def _identify(self, view: View) -> None:
        """Set the user's identity. Raise Refusal with 401 if there is no login."""
        had_access_token = bool(view.session.access_token)
        try:
            if view.config.auth.mode != "none":
                await _use_session(view.api, view.session)
            view.identity = await view.api.call(self._get_identity, ApiRequest())
        except Refusal as refusal:
            if refusal.status != 401:
                raise
            if not (had_access_token and view.session.refresh_token):
                view.session.end()
                raise

            # The cookie has outlived its token, but the session may still be valid.
            view.api.authorization = ""
            view.session.set("access", "")
            await self._identify(view)


async def _read_form(view: View, record: http.Request) -> Submission:
    """Read a form into the view. Raise Refusal unless it is from one of the console's pages."""
    submission = await read_submission(record, MAX_FORM_BYTES if view.identity else MAX_PUBLIC_FORM_BYTES)
    view.session.check_form(submission.csrf)
    view.submission = submission
    view.form = dict(submission.values)
    return submission


async def _read_form_of_user(view: View, record: http.Request) -> Submission:
    """Read a form that needs a login. Without a login, one that cannot be kept leads to the login page."""
    try:
        return await _read_form(view, record)
    except Refusal as refusal:
        if view.identity:
            raise
        raise Refusal(401, "log in to continue") from refusal


def _ask_for_login(view: View, submission: Submission, problems: Sequence[ErrorDetail] = ()) -> Response:
    view.form = dict(submission.values)
    username = submission.username or (view.identity.username if view.identity else "")
    response = view.render("log_in_again", username=username, login_problems=problems)
    response.status_code = 403
    return response


async def _use_session(api: ConsoleClient, session: BrowserSession) -> None:
    """Make the client send the session's access token, which is renewed if it has expired."""
    if session.access_token:
        api.authorization = f"Bearer {session.access_token}"
    elif session.refresh_token:
        session.store(await api.request_tokens("refresh_token", refresh_token=session.refresh_token))
    else:
        raise Refusal(401, "log in to continue")


def _browser_origin(config: Config, record: http.Request) -> str:
    """Return the browser's scheme and host. The request has another scheme if an untrusted proxy terminates TLS."""
    external_url = config.http.external_url.rstrip("/")
    is_same_host = external_url.partition("://")[2] == record.base_url.partition("://")[2]
    return http.public_url(external_url, record.base_url) if is_same_host else record.base_url


async def _send(view: View, record: http.Request, response: Response) -> None:
    response.headers.update({**_HEADERS, "content-security-policy": _POLICY.format(view.nonce)})
    if view.origin.startswith("https:"):
        response.headers["strict-transport-security"] = "max-age=31536000"
    response.headers.setdefault("cache-control", "no-store")
    view.session.write(response)

    record.status = response.status_code
    await record.send({"type": "http.response.start", "status": record.status, "headers": response.raw_headers})
    await record.send_body(b"" if record.method == "HEAD" else bytes(response.body), more=False)
