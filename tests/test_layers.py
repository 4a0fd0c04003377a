"""Imports point one way: between packages, sub-packages and areas, and without a cycle between features or modules.

Imports inside functions and under TYPE_CHECKING count like any other.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from pathlib import Path

import pytest

from node.features.enabled import PACKAGES

ROOT = Path(__file__).parent.parent
LAYERS = ("consensus", "replication", "node", "chaos")  # Each package may import the packages before it.
UNSHIPPED = ("bench", "tests")  # These may import any layer, and no layer may import them.
AREAS = ("content", "placement", "identity", "security", "lifecycle", "registries", "operations")

# The sub-packages and modules of each package, lowest first. Each may import only from the rows above its own.
SUB_LAYERS = {
    "consensus": (
        "errors version",
        "system model",
        "db log transport",
        "raft state",
        "fairness",
        "compatibility proposer snapshots",
        "replica",
        "leases",
        "etcd",
        "cluster_log",
    ),
    "replication": ("pieces reports", "stores peers", "fetch", "durability placement"),
    "node": (
        "units",
        "access config errors schemas",
        "health network",
        "outbound pki runtime telemetry",
        "http metadata storage supervisor",
        "cluster",
        "replicator",
        "registry",
        "resources",
        "auth",
        "management",
        "api client console",
        "features",
        "local pages",
        "cli gateway maintenance",
    ),
    "node.features": ("declaration", *AREAS, "enabled", "loaded"),
    "chaos": (
        "checkers disk network",
        "harness",
        "crash dos lab",
        "drills histories powercut",
        "membership simulation system",
        "cli",
    ),
}

# These packages get the features from `node.features.enabled` or `node.features.loaded`.
WITHOUT_FEATURE_IMPORTS = ("node.gateway.", "node.maintenance.")
# Nothing imports these features, so each can be deleted with its line in `node.features.enabled`.
REMOVABLE = ("identity.anomalies", "lifecycle.webhooks", "registries.mirrors", "registries.upstreams")

Graph = Mapping[str, set[str]]  # The names that each module, or each feature, imports.
Check = Callable[[Graph], Iterator[str]]


def import_graph(sources: Mapping[str, str]) -> Graph:
    """Return the imports of source texts, which are keyed by module name."""
    graph: dict[str, set[str]] = {module: set() for module in sources}
    for module, text in sources.items():
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Import):
                graph[module].update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                parent = "." * node.level + (node.module or "")
                names = [f"{parent}.{alias.name}" for alias in node.names]
                graph[module].update(name if name in sources else parent for name in names)
    return graph


def _edges(graph: Graph) -> list[tuple[str, str]]:
    return sorted((module, target) for module, targets in graph.items() for target in targets)


def _child(package: str, module: str) -> str:
    """Return the name of the package's direct child that contains the module, or ""."""
    return module.removeprefix(f"{package}.").partition(".")[0] if module.startswith(f"{package}.") else ""


def _feature(module: str) -> str:
    """Return the feature that contains a module, as "area.name", or ""."""
    parts = module.split(".")
    return ".".join(parts[2:4]) if parts[:2] == ["node", "features"] and len(parts) >= 4 else ""


def check_layers(graph: Graph) -> Iterator[str]:
    for module, target in _edges(graph):
        position = LAYERS.index(module.partition(".")[0])
        if target.partition(".")[0] in (*LAYERS[position + 1 :], *UNSHIPPED):
            yield f"{module} must not import {target}"
        if target.startswith("."):
            yield f"{module} has a relative import"


def check_sub_layers(graph: Graph) -> Iterator[str]:
    for package, rows in SUB_LAYERS.items():
        rank = {name: number for number, row in enumerate(rows) for name in row.split()}
        children = {_child(package, module) for module in graph} - {""}
        for unlisted in sorted(children - rank.keys()):
            yield f"add {package}.{unlisted} to SUB_LAYERS"

        for module, target in _edges(graph):
            own = _child(package, module)
            other = _child(package, target)
            is_inside = own or module == package
            if is_inside and other != own and rank.get(other, -1) >= rank.get(own, 0):
                yield f"{module} must not import {target}"


def check_feature_imports(graph: Graph) -> Iterator[str]:
    for module, target in _edges(graph):
        feature = _feature(target)
        if feature in ("", _feature(module)):
            continue
        if feature in REMOVABLE or module.startswith(WITHOUT_FEATURE_IMPORTS):
            yield f"{module} must not import {target}"


def check_cycles(graph: Graph) -> Iterator[str]:
    remaining = {name: set(targets) for name, targets in graph.items()}
    while True:
        try:
            TopologicalSorter(remaining).prepare()
        except CycleError as error:
            cycle = error.args[1][::-1]
        else:
            return
        yield " -> ".join(cycle)
        for name, target in pairwise(cycle):
            remaining[name].remove(target)


def check_feature_cycles(graph: Graph) -> Iterator[str]:
    features = defaultdict(set)
    for module, target in _edges(graph):
        if _feature(target) not in ("", _feature(module)):
            features[_feature(module)].add(_feature(target))
    return check_cycles(features)


@pytest.fixture(scope="module")
def project() -> Graph:
    sources = {}
    for package in LAYERS:
        for file in (ROOT / package).rglob("*.py"):
            module = ".".join(file.relative_to(ROOT).with_suffix("").parts)
            sources[module.removesuffix(".__init__")] = file.read_text()
    return import_graph(sources)


@pytest.mark.parametrize(
    "check", [check_layers, check_sub_layers, check_feature_imports, check_cycles, check_feature_cycles]
)
def test_project_passes(project: Graph, check: Check) -> None:
    problems = "\n".join(check(project))
    assert not problems, problems


def test_every_feature_is_registered_once(project: Graph) -> None:
    declared = [_feature(module) for module in project if module == f"node.features.{_feature(module)}.feature"]
    assert sorted(PACKAGES) == sorted(declared)


def test_packages_of_features_contain_only_a_docstring() -> None:
    for file in ROOT.glob("node/features/*/*/__init__.py"):
        assert len(ast.parse(file.read_text()).body) == 1, file


@pytest.mark.parametrize(
    ("check", "sources"),
    [
        (check_layers, {"node.a": "import chaos.disk"}),
        (check_layers, {"chaos.a": "import tests.support"}),
        (check_layers, {"consensus.a": "def f():\n from node import config"}),
        (check_layers, {"node.a": "from . import config"}),
        (check_sub_layers, {"node.http.a": "from node.api.oci import app"}),
        (check_sub_layers, {"node.http.a": "from node import storage", "node.storage": ""}),
        (check_sub_layers, {"node.new.a": ""}),
        (check_sub_layers, {"node.features.new.a": ""}),
        (check_sub_layers, {"node.features.content.a": "import node.features.placement.b"}),
        (check_sub_layers, {"node.features.operations.a": "from node.features.loaded import KINDS"}),
        (check_feature_imports, {"node.gateway.a": "import node.features.content.b"}),
        (check_feature_imports, {"node.pages.a": "import node.features.lifecycle.webhooks.api"}),
        (check_cycles, {"node.a": "if TYPE_CHECKING:\n from node.b import B", "node.b": "from node import a"}),
        (
            check_feature_cycles,
            {
                "node.features.content.a.api": "import node.features.content.b.kinds",
                "node.features.content.b.api": "import node.features.content.a.kinds",
            },
        ),
    ],
)
def test_check_reports_bad_example(check: Check, sources: dict[str, str]) -> None:
    assert len(list(check(import_graph(sources)))) == 1
