"""The `View` through which the handler of a page reads the request and responds."""

from __future__ import annotations

import asyncio
import hashlib
import zlib
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any
from urllib.parse import quote, urlencode

from msgspec.structs import replace
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response

from consensus.system import entropy
from node.config.schema import Config
from node.console.client import ConsoleClient, Refusal
from node.console.navigation import Navigation, Tab
from node.console.session import BrowserSession
from node.console.submission import Submission
from node.console.wording import field_error, input_name
from node.schemas.api import ErrorDetail
from node.schemas.identity import CallerIdentity
from node.schemas.impact import Impact
from node.schemas.revocations import describe_unconfirmed, parse_unconfirmed

if TYPE_CHECKING:
    import jinja2

PREFIX = "/ui"
FIRST_RENDER_SECONDS = 0.1
MAX_REPEATED_URL_CHARACTERS = 1000  # Each form of a page has its URL.


@dataclass
class View:
    """One request of a browser. Templates get it as `view`.

    Attributes:
        origin: The scheme and host that the browser uses.
        identity: The user, or None before a login.
        submission: The form that the browser has sent, or None.
        form: Its values. They are empty while a page at another path than the form's target is shown again.
        refusal: The reason why the form was refused, if its page is being shown again.
        nonce: The value with which the Content-Security-Policy admits this response's script and style sheet.
    """

    request: Request
    config: Config
    origin: str
    api: ConsoleClient
    session: BrowserSession
    templates: jinja2.Environment
    tabs: Sequence[Tab]
    identity: CallerIdentity | None = None
    submission: Submission | None = None
    form: dict[str, str] = field(default_factory=dict)
    refusal: Refusal | None = None
    nonce: str = field(default_factory=lambda: entropy.token_bytes(16).hex())
    _render_id: str = field(default_factory=lambda: entropy.token_bytes(8).hex())
    _forms_by_values: Counter[int] = field(default_factory=Counter)
    _is_in_submitted_form: bool = True

    def __getitem__(self, name: str) -> str:
        """Return a parameter from the path, or else from the form of a POST or the query string of a GET, or "".

        A form is posted to the URL of its page, so a link to that page could otherwise add fields to it. The spaces
        around the value are removed. Read a password or a long text from `form`.
        """
        fields = self.form if self.request.method == "POST" else self.request.query_params
        value: str = self.request.path_params.get(name) or fields.get(name, "")
        return value.strip()

    @property
    def url(self) -> str:
        """The path and the query of this page, percent-encoded."""
        path = quote(self.request.scope["path"], safe="/:@")
        query = self.request.scope["query_string"].decode("latin-1")
        return f"{path}?{query}" if query else path

    @property
    def is_shown_again(self) -> bool:
        """Whether this page answers a refused form that was sent to another path."""
        return self.submission is not None and self.request.method == "GET"

    @property
    def is_live(self) -> bool:
        """Whether the page's script is asking for an update of a page that is already shown."""
        return "meridian-live" in self.request.headers

    @property
    def registry_url(self) -> str:
        """The scheme and host at which clients reach the registry."""
        return self.config.http.external_url.rstrip("/") or self.origin

    @property
    def host(self) -> str:
        """The registry's name in image references."""
        return self.registry_url.partition("://")[2]

    @property
    def problems(self) -> list[ErrorDetail]:
        """The problems of `refusal`, worded for a form."""
        problems = self.refusal.problems if self.refusal else []
        return [replace(problem, message=field_error(problem.message, problem.field)) for problem in problems]

    def problems_at(self, name: str) -> list[str]:
        """Return the messages about an input of the form that is being rendered."""
        if not self._is_in_submitted_form:
            return []
        messages = [problem.message for problem in self.problems if input_name(problem.field) == name]
        return list(dict.fromkeys(messages))

    def begin_form(self, values: Mapping[str, object]) -> dict[str, object]:
        """Return all hidden fields of a form that posts `values`. The inputs that follow belong to that form."""
        checksum = zlib.crc32(urlencode(values).encode())
        self._forms_by_values[checksum] += 1
        form_id = f"{checksum:x}-{self._forms_by_values[checksum]}"
        page = self.url if len(self.url) <= MAX_REPEATED_URL_CHARACTERS else ""

        submission = self.submission
        if submission and not self.is_shown_again:
            page = submission.page
        if submission and not self.refusal:  # This is a further step of the form, such as its confirmation.
            form_id = submission.form_id
        self._is_in_submitted_form = submission is None or submission.form_id in ("", form_id)

        own = {"console:page": page, "console:form": form_id, "console:render": self._render_id}
        return {"csrf": self.session.csrf_token, **own, **values}

    @property
    def entered(self) -> Mapping[str, str] | None:
        """The values that the user has submitted with the form that is being rendered, or None."""
        return self.submission.values if self.submission and self._is_in_submitted_form else None

    def input_value(self, name: str, default: str = "") -> str:
        """Return the value for an input: the one that the user has entered, the one in the URL, or the default."""
        if self.entered is not None and name in self.entered:
            return self.entered[name]
        return default if self.request.method == "POST" else self[name] or default

    @property
    def navigation(self) -> Navigation:
        """The sections and tabs that the user sees on this page."""
        return Navigation(self.tabs, self.request.scope["path"].removeprefix(PREFIX), self.can)

    def can(self, *actions: str) -> bool:
        """Return whether the user has one of the actions somewhere. This only hides controls that would be refused."""
        return self.identity is not None and any(action in self.identity.actions for action in actions)

    def number(self, name: str) -> int:
        """Return a parameter that must be a whole number, or raise Refusal."""
        if not (self[name].isascii() and self[name].isdigit() and len(self[name]) <= 18):
            raise Refusal(400, ErrorDetail("INVALID", f"{name} must be a whole number", name))
        return int(self[name])

    def link(self, **changes: object) -> str:
        """Return a link to this page with some query parameters changed. It leads to the first page of a list."""
        parameters = {**self.request.query_params, "after": "", **changes}
        return "?" + urlencode({name: value for name, value in parameters.items() if value})

    async def soon[T](self, call: Awaitable[T]) -> T | None:
        """Await a call that involves other regions. If it delays the first render, a live update gets it instead."""
        with suppress(TimeoutError):
            async with asyncio.timeout(None if self.is_live else FIRST_RENDER_SECONDS):
                return await call
        return None

    def render(self, template: str, **values: Any) -> Response:
        """Respond with a template, which is named without its suffix."""
        status = self.refusal.status if self.refusal else 200
        html = self.templates.get_template(template).render(view=self, **values)
        return HTMLResponse(html, status)

    def redirect(self, path: str, message: str = "") -> Response:
        """Send the browser to a path below /ui, where it shows the message once."""
        if message:
            self.session.set("message", message[:600], 60)
        if self.api.unconfirmed_members:
            self.session.set("unconfirmed", ",".join(self.api.unconfirmed_members), 60)
        return RedirectResponse(PREFIX + path, 303)

    def take_revocation_warning(self) -> str:
        """Return the warning about a revocation by this request or by the one that redirected here, or ""."""
        members = self.api.unconfirmed_members | parse_unconfirmed(self.session.take("unconfirmed"))
        return describe_unconfirmed(members) if members else ""

    def confirm_plan(
        self, question: str, button: str, back: str, effects: Sequence[str], plan: object
    ) -> Response | None:
        """Like `confirm` after a dry run, but ask again if `plan` is no longer what the user has confirmed."""
        checksum = hashlib.sha256(repr(plan).encode()).hexdigest()
        if self.form.get("seen", checksum) != checksum:
            self.form.pop("confirmed", None)
            effects = ["Something has changed since you were asked. Check the new consequences.", *effects]
        self.form["seen"] = checksum
        return self.confirm(question, button, back, effects)

    def confirm(
        self, question: str, button: str, back: str, consequences: Sequence[str], impact: Impact | None = None
    ) -> Response | None:
        """Return a page that asks the user to confirm the form, or None if the user has just done so."""
        if self.form.get("confirmed"):
            return None
        return self.render(
            "confirm", question=question, button=button, back=back, consequences=consequences, impact=impact
        )
