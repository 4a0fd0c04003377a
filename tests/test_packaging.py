"""Checks the contents of the wheel, and the commands that work without the extra `server`."""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from tests.support.cli import clean_environment
from tests.support.project import client_only

ROOT = Path(__file__).parents[1]
PACKAGES = ("consensus", "replication", "node", "chaos", "bench", "deploy", "docs", "tests")
# Commands import these modules when they run. Each belongs to a command that is documented to need the extra.
MODULES_THAT_NEED_THE_EXTRA = {
    "node.features.operations.convert.config_file",
    "node.features.operations.convert.data_directory",
    "node.features.operations.dns.check",
    "node.features.operations.enrollment.new_node",
    "node.features.operations.enrollment.waiting",
    "node.features.external.imports.harbor.migration",
    "node.features.external.imports.run",
    "node.supervisor.supervisor",
}
NEEDS_EXTRA = (
    'meridian: this command needs the extra `server`; run `pip install ".[server]"` in a checkout of Meridian\n'
)


def module_name(file: Path) -> str:
    return ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")


def named_modules(node: ast.AST) -> Iterator[str]:
    """Yield each name that may be a module which the code loads: by an import, or by a string such as "a.b:c"."""
    match node:
        case ast.If(test=ast.Name(id="TYPE_CHECKING")):
            return
        case ast.Import(names=aliases):
            yield from (alias.name for alias in aliases)
        case ast.ImportFrom(module=str(module), names=aliases):
            yield module
            yield from (f"{module}.{alias.name}" for alias in aliases)
        case ast.Constant(value=str(text)) if "." in text:
            yield text.partition(":")[0]
    for child in ast.iter_child_nodes(node):
        yield from named_modules(child)


@pytest.fixture(scope="module")
def wheel() -> dict[str, str]:
    """The source of each module in the wheel, by the module's name."""
    files = [Path(file.path) for file in WheelBuilder(str(ROOT)).recurse_included_files()]
    return {module_name(file): file.read_text("utf-8") for file in files if file.suffix == ".py"}


def test_wheel_has_exactly_the_product_and_the_modules_that_it_loads(wheel: dict[str, str]) -> None:
    checkout = {module_name(file) for package in PACKAGES for file in (ROOT / package).rglob("*.py")}
    needed = {module for module in checkout if module.startswith(("consensus", "replication", "node"))}
    other_package = re.compile(r"""(import |from |["'])(chaos|bench|deploy|docs|tests)\b""")

    # Parsing every module would take seconds.
    unread = [module for module in needed if other_package.search(wheel[module])]
    while unread:
        module = unread.pop()
        names = {module.rpartition(".")[0], *named_modules(ast.parse(wheel[module]))}
        for loaded in (names & checkout) - needed:
            assert loaded in wheel, f"{module} loads {loaded}"
            needed.add(loaded)
            unread.append(loaded)

    assert set(wheel) == needed


def test_client_works_without_the_extra_or_asks_for_it(wheel: dict[str, str], tmp_path: Path) -> None:
    node_sources = [source for module, source in wheel.items() if module.startswith("node.")]
    sources_of_commands = [source for source in node_sources if "\nimport click\n" in source]
    modules = {name for source in sources_of_commands for name in named_modules(ast.parse(source)) if name in wheel}
    working = ["version", "explain Quota", "drill list", "drill show leader-loss", "config init"]
    refused = [
        "serve",
        "local up",
        "cluster create",
        "image import oci:. --server 127.0.0.1:1",
        "advisories download advisories --mirror http://127.0.0.1:1",
    ]

    request = json.dumps({"modules": sorted(modules), "commands": working + refused})
    command = [sys.executable, "-P", client_only.__file__, request]
    report = json.loads(subprocess.check_output(command, cwd=tmp_path, env=clean_environment({})))

    assert set(report["failed_imports"]) == MODULES_THAT_NEED_THE_EXTRA
    for line in working:
        code, errors = report["commands"][line]
        assert code == 0, errors
    for line in refused:
        code, errors = report["commands"][line]
        assert (code, errors.endswith(NEEDS_EXTRA)) == (1, True), errors
