"""An in-process node whose controllers poll quickly, and call the inspecting functions without starting a process."""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.features.security.inspection.sandbox import InspectionFailed, IsolatedCall
from tests.support.management import ManagedNode, managed_node


async def _run_in_thread(call: IsolatedCall[Any, Any], request: object, *_: object) -> object:
    module, _separator, name = call.target.partition(":")
    function = getattr(importlib.import_module(f"node.features.security.inspection.{module}"), name)
    try:
        return await asyncio.to_thread(function, request, None)
    except Exception as error:
        raise InspectionFailed(str(error)) from error


@pytest.fixture
async def node(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ManagedNode]:
    monkeypatch.setattr(IsolatedCall, "run", _run_in_thread)
    async with managed_node(data_dir, outbound={"allowed_networks": ["127.0.0.1/32"]}) as running:
        yield running
