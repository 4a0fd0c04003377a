"""A client of the console inside the test process. It keeps cookies and submits forms as a browser does."""

from __future__ import annotations

import itertools
import re
from dataclasses import dataclass, field
from functools import partial
from html.parser import HTMLParser
from typing import Any

import httpx
from starlette.types import ASGIApp

from node.features.console import CONSOLE
from tests.support.access import Credentials, SecuredNode, secured_node
from tests.support.management import ManagedNode

ORIGIN = "https://registry.example"
LIVE = {"meridian-live": "1"}

console_node = partial(secured_node, auth={"mode": "rbac"}, outbound={"allowed_networks": ["127.0.0.1"]})


@dataclass
class Form:
    """The target of a form, the values that a browser would send, and the text of its first submit button."""

    action: str
    values: dict[str, str] = field(default_factory=dict)
    button: str = ""


class Document(HTMLParser):
    """The elements, the text and the POST forms of a response."""

    def __init__(self, response: httpx.Response) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str]]] = []
        self.forms: list[Form] = []
        self.text, self._url, self._form, self._open, self._name = "", response.url, Form(""), "", ""
        self._in_template = False
        self.feed(response.text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        self.elements.append((tag, attributes))
        self._in_template = self._in_template or tag == "template"
        if self._in_template:
            return
        self._open, self._name = tag if tag != "option" else "", attributes.get("name", self._name)
        if "data-page" in attributes:  # The page's script makes this its address.
            self._url = self._url.join(attributes["data-page"])
        if tag == "form":
            self._form = Form(str(self._url.join(attributes.get("action", ""))))
            self.forms += [self._form] if attributes.get("method") == "post" else []
        elif tag == "input" and attributes.get("type") == "checkbox":
            self._form.values |= {self._name: "on"} if "checked" in attributes else {}
        elif tag == "input" and "name" in attributes:
            self._form.values[self._name] = attributes.get("value", "")
        elif tag == "option" and ("selected" in attributes or self._name not in self._form.values):
            self._form.values[self._name], self._open = attributes.get("value", ""), tag

    def handle_endtag(self, tag: str) -> None:
        self._open = ""
        self._in_template = self._in_template and tag != "template"

    def handle_data(self, data: str) -> None:
        self.text += data
        if self._open == "textarea":
            self._form.values[self._name] = data.removeprefix("\n").replace("\n", "\r\n")
        elif self._open == "option" and "value" not in self.elements[-1][1]:
            self._form.values[self._name] = data
        elif self._open == "button" and self.elements[-1][1].get("type") != "button":
            self._form.button = self._form.button or data


class Browser(httpx.AsyncClient):
    """A client whose transport needs no closing. It does not follow redirects."""

    def __init__(self, node: SecuredNode | ManagedNode, origin: str = ORIGIN, address: str = "127.0.0.1") -> None:
        registry = node.admin.node if isinstance(node, SecuredNode) else node.node
        self.app: ASGIApp = CONSOLE.mount(node.app, registry.config, registry.recorder)
        super().__init__(transport=httpx.ASGITransport(self.app, client=(address, 50_000)), base_url=origin)

    async def submit(self, page: str | httpx.Response, button: str, **changes: str) -> httpx.Response:
        """Submit the first form whose button starts with a text. `page` is a response, or the path to get."""
        shown = await self.get(page) if isinstance(page, str) else page
        forms = [each for each in Document(shown).forms if each.button.startswith(button)]
        assert forms, Document(shown).text
        return await self.post(forms[0].action, data=forms[0].values | changes)

    async def log_in(self, credentials: Credentials) -> Browser:
        """Log in with a password or key, and load a page that sets the CSRF cookie."""
        response = await self.submit("/ui/login", "Log in", username=credentials[0], password=credentials[1])
        assert response.status_code == 303, Document(response).text
        await self.get("/ui/login")
        return self

    async def send_form(self, path: str, fields: dict[str, str], **options: Any) -> httpx.Response:
        """Post fields that need not come from a page, with the right CSRF token unless they have another."""
        return await self.post(path, data={"csrf": self.cookies["__Host-meridian_csrf"], **fields}, **options)


def values_of(response: httpx.Response, button: str) -> dict[str, str]:
    """Return the values of the first form whose button starts with a text."""
    return next(form.values for form in Document(response).forms if form.button.startswith(button))


def invalid_inputs(response: httpx.Response) -> list[str]:
    """Return the names of the inputs that are marked as invalid."""
    return [attributes["name"] for _, attributes in Document(response).elements if "aria-invalid" in attributes]


def paths(method: str, **values: list[str]) -> list[str]:
    """Return the path of every page with this method, with each combination of the values of its parameters."""
    known = {"name": ["team/app:v1", "ci"], "repository": ["team/app"], "kind": ["Robot"], "id": ["1"]} | values
    known.setdefault("webhook", ["deploy"])
    known.setdefault("group", ["replication"])
    known.setdefault("project", ["team"])
    known.setdefault("platform", ["github", "gitlab"])
    found = [
        "/ui" + re.sub(r"\{.*?\}", "{}", each.path).format(*chosen)
        for each in CONSOLE.pages
        if each.method == method
        for chosen in itertools.product(*(known[name] for name in re.findall(r"\{(\w+)", each.path)))
    ]
    images = [path for path in found if path.startswith("/ui/images/") and not path.startswith("/ui/images/-/")]
    return found + [f"{path}?tab={tab}" for path in images for tab in ("contents", "history", "manage")]
