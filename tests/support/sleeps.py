"""Replace the sleeps of one module. The other tasks of a node share the event loop, and must keep theirs."""

import asyncio
from types import SimpleNamespace


def replace_sleep(monkeypatch, module, sleep):
    """Make `module` call `sleep` where it calls `asyncio.sleep`."""
    monkeypatch.setattr(module, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep}))
