"""The base class of the JSON bodies of the management API and the peer API."""

from __future__ import annotations

import msgspec


class Schema(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of all JSON request and response bodies."""


class NoArguments(Schema, frozen=True):
    """The request of a call that takes no arguments."""
