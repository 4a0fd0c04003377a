"""A node's processes must get all of Meridian's code and pysyncobj from the fork server.

A process that reads any of it from disk would mix two versions if it restarted after an upgrade.
"""

import ast
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from chaos.harness.access import RBAC, create_user
from chaos.harness.images import digest_of
from chaos.harness.node import Settings
from consensus.system import entropy
from node.config.schema import AuthConfig, ClusterConfig, Config, S3Config, StorageConfig
from node.supervisor.supervisor import modules_to_preload
from tests.support.nodes import running_cluster, running_node
from tests.support.oci_client import push_image
from tests.support.storage.buckets import node_settings, settings

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
PACKAGES = ("consensus", "replication", "node", "pysyncobj")

# Makes every forked process report the modules that it imports and the source files that it opens.
SITECUSTOMIZE = """
import os, sys

def record(name):
    with open({report!r}, "a") as report:
        print(name, file=report)

class Recorder:
    def find_spec(self, name, path, target=None):
        if name.partition(".")[0] in {packages!r}:
            record(name)

def record_open(event, arguments):
    if event == "open" and str(arguments[0]).startswith({directories!r}):
        record(arguments[0])

def start_recording():
    record("forked")
    sys.meta_path.insert(0, Recorder())
    sys.addaudithook(record_open)

os.register_at_fork(after_in_child=start_recording)
"""


@pytest.mark.parametrize(
    ("kind", "store"),
    [
        pytest.param("standalone", "disk", marks=pytest.mark.slow),
        pytest.param("standalone", "s3", marks=pytest.mark.slow),
        pytest.param("member", "disk", marks=pytest.mark.slow),
        ("member", "s3"),
        ("rbac", "disk"),
    ],
)
def test_forked_processes_load_no_code_from_disk(
    kind: str, store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    report, directories = tmp_path / "report", tuple(f"{ROOT / package}/" for package in PACKAGES)
    hook = SITECUSTOMIZE.format(report=str(report), packages=PACKAGES, directories=directories)
    (tmp_path / "sitecustomize.py").write_text(hook)
    extra: Settings = RBAC if kind == "rbac" else {}
    if store == "s3":
        extra = node_settings(settings(request.getfixturevalue("s3_server"), f"{entropy.token_bytes(8).hex()}/"))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with ExitStack() as stack:
        if kind == "member":
            node = stack.enter_context(running_cluster(tmp_path, "eu", gateways=1, settings={"eu": extra}))["eu"]
        else:
            node = stack.enter_context(running_node(tmp_path, gateways=1, settings=extra))
        with node.client() as client:
            if kind == "rbac":
                token = client.get("/token?scope=registry:api:*", auth=create_user(node, "alice", "writer")).json()
                client.headers["authorization"] = f"Bearer {token['token']}"
            push_image(client, "v1")
            client.get(f"/v2/team/app/blobs/{digest_of(b'v1' * 100)}").raise_for_status()
        for path in ("/metrics", "/status"):
            node.admin(path).raise_for_status()
        # A reload can enable tracing after the fork server has started.
        node.configure({"telemetry.otlp_endpoint": "http://127.0.0.1:9", "telemetry.trace_ratio": 0})
        node.signal(signal.SIGHUP)
        node.wait_for("node_reloaded")
        assert node.stop() == 0
    assert set(report.read_text().splitlines()) == {"forked"}


@pytest.mark.e2e
def test_every_lazy_import_is_preloaded_on_a_member_with_buckets_and_authentication() -> None:
    """This covers the code paths that the test above does not reach. Such a member can use all of the code."""
    cluster = ClusterConfig(members=("node-1=127.0.0.1:1",))
    storage = StorageConfig(backup_destinations=("az://backups?account=name", "gs://backups"))
    config = Config(cluster=cluster, storage=storage, s3=S3Config(bucket="blobs"), auth=AuthConfig(mode="rbac"))
    program = f"import sys, {', '.join(modules_to_preload(config))}; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    files = [file for name in loaded if (file := _source_file(name))]
    imported = {name for file in files for name in _imports_in_functions(file)}
    assert "consensus.cluster_log" in imported
    assert {name for name in imported if _source_file(name) or name.startswith("pysyncobj")} - loaded == set()


def _source_file(module: str) -> Path | None:
    path = ROOT.joinpath(*module.split("."))
    return next((file for file in (path.with_suffix(".py"), path / "__init__.py") if file.is_file()), None)


def _imports_in_functions(file: Path) -> Iterator[str]:
    """Yield the dotted names that the file's functions import. Some of them are not modules."""
    for function in ast.walk(ast.parse(file.read_text())):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            for statement in ast.walk(function):
                if isinstance(statement, ast.Import):
                    yield from (alias.name for alias in statement.names)
                elif isinstance(statement, ast.ImportFrom) and statement.module:
                    yield statement.module
                    if _source_file(statement.module):
                        yield from (f"{statement.module}.{alias.name}" for alias in statement.names)
