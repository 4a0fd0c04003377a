"""Settings shared by all tests: tiers, random seeds and the handling of skips.

Every test belongs to one tier. The closest `fast`, `e2e` or `chaos` marker decides. Without a marker, the test's
directory decides.

Environment variables:
    MERIDIAN_SEED: unset for the fixed inputs of the gating tiers, `random` for fresh inputs, or the number that an
        earlier run printed in its header, to repeat that run.
    MERIDIAN_TEST_ENGINE: `etcd` runs the clusters of the e2e tests on etcd in place of the embedded Raft.
    MERIDIAN_REQUIRE_CLIENTS: `1` turns every skip into a failure. CI sets it, because nothing may be missing there.
"""

from __future__ import annotations

import gc
import os
import platform
import secrets
import signal
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import hypothesis
import pytest

from tests.runner.exclusive import machine_lock
from tests.runner.memory_directories import MEMORY_DIRECTORY, can_use_memory
from tests.runner.node_logs import warnings_since
from tests.runner.recording import register_plugins
from tests.runner.scheduling import GroupScheduling, move_long_groups_first

if TYPE_CHECKING:
    from bench.harness.s3_server import SeaweedServer

# Many tests use gRPC in this process. With fork support enabled, gRPC occasionally aborts the subprocesses that other
# tests start.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"

# Choose the seed once. The xdist workers inherit it, so that they all collect the same tests.
if os.environ.get("MERIDIAN_SEED") == "random":
    os.environ["MERIDIAN_SEED"] = str(secrets.randbelow(1_000_000) + 1)
SEED = int(os.environ.get("MERIDIAN_SEED") or 0)

# Examples have no deadline, because speed is checked in bench/.
hypothesis.settings.register_profile(
    "meridian", deadline=None, derandomize=not SEED, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("meridian")

# A shell's background jobs ignore SIGINT, and child processes inherit that. Restore the default handler so that tests
# can interrupt the processes that they start.
signal.signal(signal.SIGINT, signal.default_int_handler)

STRICT = os.environ.get("MERIDIAN_REQUIRE_CLIENTS") == "1"
TIERS = ("fast", "e2e", "slow", "chaos", "identity", "deploy", "security", "etcd")
TIER_OF_DIRECTORY = {"clients": "e2e", "bench": "slow"} | {name: name for name in TIERS if name not in {"fast", "slow"}}


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if SEED and config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = str(SEED)

    engine = os.environ.get("MERIDIAN_TEST_ENGINE", "raft")
    register_plugins(config, f"Python {platform.python_version()}, default engine {engine}, seed {SEED or 'fixed'}")


def pytest_report_header() -> str:
    return f"seed: MERIDIAN_SEED={SEED}" if SEED else "seed: fixed"


def _tier(item: pytest.Item) -> str:
    marked = next((marker.name for marker in item.iter_markers() if marker.name in TIERS), None)
    return marked or TIER_OF_DIRECTORY.get(item.path.relative_to(Path(__file__).parent).parts[0], "fast")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep only the tests of the tier that `--tier` names, and order them for parallel workers."""
    if tier := config.getoption("--tier"):
        config.hook.pytest_deselected(items=[item for item in items if not _belongs_to_tier(item, tier)])
        items[:] = [item for item in items if _belongs_to_tier(item, tier)]
    if hasattr(config, "workerinput"):
        move_long_groups_first(items)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> GroupScheduling | None:
    return GroupScheduling(config, log) if config.option.dist == "loadfile" else None


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the modules and the tests from the garbage collector, which needs 0.3 s for each pass over them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def _belongs_to_tier(item: pytest.Item, tier: str) -> bool:
    """Return whether the test runs in `tier`. With a fresh seed, property tests also run in the chaos tier."""
    if tier == "ci":
        is_smoke_test = _tier(item) == "chaos" and item.get_closest_marker("smoke") is not None
        return _tier(item) in ("fast", "e2e") or is_smoke_test
    return _tier(item) == tier or (tier == "chaos" and bool(SEED) and item.get_closest_marker("hypothesis") is not None)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=(*TIERS, "ci"), help="run only the tests of this tier, or those of CI")
    parser.addoption("--record", type=Path, metavar="DIR", help="record the results in this state of `make test-all`")
    parser.addoption("--resume", type=Path, metavar="FILE", help="list the tests in FILE, and omit recorded passes")


def _forbid_skip(report: pytest.TestReport | pytest.CollectReport) -> None:
    if STRICT and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longrepr
        report.outcome = "failed"
        report.longrepr = f"skipped, although MERIDIAN_REQUIRE_CLIENTS=1: {reason}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _forbid_skip(report)
    if report.failed and item.config.option.basetemp:  # Every worker of xdist has this option.
        with suppress(OSError):  # The test may have left a broken mount behind.
            if lines := warnings_since(Path(item.config.option.basetemp), report.start):
                report.sections.append(("Warnings of the nodes", "\n".join(lines)))
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _forbid_skip(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Pause the other workers during a test with the marker `exclusive`. The wait does not count toward a timeout."""
    if not hasattr(item.config, "workerinput"):
        return (yield)
    shared_directory = Path(item.config.option.basetemp).parent
    with machine_lock(shared_directory, exclusive=item.get_closest_marker("exclusive") is not None):
        return (yield)


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """The test's own directory. If it is in memory, it is deleted even after a failure."""
    if _tier(request.node) == "fast" and can_use_memory(request.node.nodeid, request.fixturenames):
        with TemporaryDirectory(prefix="meridian-test-", dir=MEMORY_DIRECTORY, ignore_cleanup_errors=True) as directory:
            yield Path(directory)
    else:
        yield tmp_path


@pytest.fixture(scope="session")
def s3_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SeaweedServer]:
    # Imported here because the S3 client takes a second to load, and most tests do not need it.
    from tests.support.storage.buckets import with_bucket

    with with_bucket(tmp_path_factory.mktemp("seaweed")) as server:
        yield server


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Split blobs into parts of 128 KiB, so that small blobs have several."""
    monkeypatch.setattr("consensus.model.parts.PART_BYTES", 128 * 1024)
    monkeypatch.setattr("consensus.model.parts.MIN_MULTIPART_BYTES", 128 * 1024 + 1)
