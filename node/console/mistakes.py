"""The handling of a mistake in a search or a filter. Unlike other forms, those are sent with GET."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from consensus.errors import InvalidName
from node.console.client import Refusal
from node.console.view import View


@contextmanager
def keeping_form(view: View) -> Iterator[None]:
    """End the block at a refusal, so that the page shows it with the form and its input, instead of an error page."""
    try:
        yield
    except InvalidName as error:
        view.refusal = Refusal(400, str(error))
    except Refusal as refusal:
        if refusal.status == 401:
            raise
        view.refusal = refusal
