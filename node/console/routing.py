"""The declaration of pages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from starlette.responses import Response

from node.console.navigation import Tab
from node.console.view import View

Method = Literal["GET", "POST"]
Handler = Callable[[View], Awaitable[Response]]


@dataclass(frozen=True, slots=True)
class ConsolePage:
    """A handler of a method on a path below /ui. A public page needs no login.

    If a POST is refused, the page that had its form is shown again, with the input and the problems.
    """

    method: Method
    path: str
    handler: Handler
    is_public: bool


class PageGroup:
    """The pages and tabs of one module. Their templates are in the directory `templates` beside `module_file`."""

    def __init__(self, module_file: str, *tabs: Tab) -> None:
        self.templates = Path(module_file).with_name("templates")
        self.tabs = tabs
        self.pages: list[ConsolePage] = []

    def get[H: Handler](self, path: str, *, is_public: bool = False) -> Callable[[H], H]:
        """Declare a handler as the page at a path below /ui, which can have parameters as in Starlette."""
        return self._declare("GET", path, is_public=is_public)

    def post[H: Handler](self, path: str, *, is_public: bool = False) -> Callable[[H], H]:
        """Declare the handler of a form. It runs after the CSRF check."""
        return self._declare("POST", path, is_public=is_public)

    def _declare[H: Handler](self, method: Method, path: str, *, is_public: bool) -> Callable[[H], H]:
        def add(handler: H) -> H:
            self.pages.append(ConsolePage(method, path, handler, is_public))
            return handler

        return add
