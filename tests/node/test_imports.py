"""Every feature is registered, and each process loads only the packages that it needs."""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from pathlib import Path

from node.features.enabled import PACKAGES
from node.supervisor.supervisor import BUCKET_MODULES, MEMBER_MODULES, MODULES

ROOT = Path(__file__).parents[2]


def test_every_feature_is_registered_once() -> None:
    features = ROOT / "node/features"
    directories = [file.parent.relative_to(features) for file in features.rglob("feature.py")]
    assert sorted(PACKAGES) == sorted(".".join(directory.parts) for directory in directories)


def test_packages_of_features_contain_only_a_docstring() -> None:
    """Every command imports these packages, to read the declarations of the features."""
    for file in ROOT.glob("node/features/*/*/__init__.py"):
        assert len(ast.parse(file.read_text()).body) == 1, file


def _packages_loaded_by(*modules: str) -> set[str]:
    script = f"import sys, json\nimport {', '.join(modules)}\nprint(json.dumps(sorted(sys.modules)))"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True, cwd=ROOT)
    return {name.partition(".")[0] for name in json.loads(result.stdout.splitlines()[-1])}


def test_supervisor_and_config_do_not_load_grpc() -> None:
    loaded = _packages_loaded_by("node.config.loader", "node.supervisor.supervisor")
    assert not loaded & {"aiohttp", "grpc", "starlette", "opentelemetry", "chaos"}


def test_gateway_maintenance_and_replicator_do_not_load_grpc() -> None:
    modules = (*MODULES, *MEMBER_MODULES, *BUCKET_MODULES, "node.storage.bucket.s3", "node.storage.bucket.azure")
    own = [name for name in modules if not name.startswith(("node.metadata.", "consensus."))]
    assert {"node.gateway.process", "node.maintenance.process", "node.replicator.process"} <= {*own}
    assert "grpc" not in _packages_loaded_by(*own)


def test_server_processes_do_not_load_test_code_or_optional_packages() -> None:
    loaded = _packages_loaded_by("node.metadata.process", "node.gateway.process")
    assert not loaded & {"aiohttp", "chaos", "bench", "tests", "opentelemetry"}
