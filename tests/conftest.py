"""Settings shared by all tests: tiers, random seeds and the handling of skips.

Every test belongs to one tier, which `-m TIER` selects. Its closest `e2e`, `slow` or `deploy` marker decides, and
otherwise its directory. Without a path and without `-m`, pytest runs the fast tier.

Environment variables:
    MERIDIAN_SEED: unset for fixed inputs, `random` for fresh inputs, or the number that an earlier run printed in its
        header, to repeat that run.
    MERIDIAN_TEST_ENGINE: `etcd` runs the clusters of the e2e tests on etcd in place of the embedded Raft.
    MERIDIAN_TEST_DATA: the directory with the public test sets. Without it, the tests that read them are deselected.
    MERIDIAN_REQUIRE_CLIENTS: `1` turns every skip into a failure. CI sets it, because nothing may be missing there.
"""

from __future__ import annotations

import functools
import gc
import os
import secrets
import signal
from collections.abc import Generator, Iterator
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from tests.support.plugins.exclusive import machine_lock
from tests.support.plugins.memory_directories import MEMORY_DIRECTORY, can_use_memory
from tests.support.plugins.node_logs import warnings_since
from tests.support.plugins.scheduling import GroupScheduling, interleave_groups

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
    "meridian",
    deadline=None,
    derandomize=not SEED,
    max_examples=100 if SEED else 25,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("meridian")
if not SEED:
    # Hypothesis also draws the literals of all loaded modules. Parsing those takes each worker many seconds, and makes
    # the inputs depend on unrelated code. There is no setting for this.
    providers._get_local_constants = lambda: providers._local_constants

# A shell's background jobs ignore SIGINT, and child processes inherit that. Restore the default handler so that tests
# can interrupt the processes that they start.
signal.signal(signal.SIGINT, signal.default_int_handler)

STRICT = os.environ.get("MERIDIAN_REQUIRE_CLIENTS") == "1"
ON_ETCD = os.environ.get("MERIDIAN_TEST_ENGINE") == "etcd"
TEST_DATA = os.environ.get("MERIDIAN_TEST_DATA")

TESTS = Path(__file__).parent
SLOWER_TIERS = ("e2e", "slow", "deploy")
# The closest of these directories gives a test its default tier. All other tests are fast.
TIER_OF_DIRECTORY = {
    TESTS / "bench": "slow",
    TESTS / "chaos": "slow",
    TESTS / "chaos/drills": "fast",
    TESTS / "clients": "e2e",
    TESTS / "deploy": "deploy",
    TESTS / "differential": "e2e",
    TESTS / "e2e": "e2e",
    TESTS / "etcd": "slow",
    TESTS / "identity": "slow",
    TESTS / "security": "slow",
}


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if SEED and config.option.hypothesis_seed is None:
        config.option.hypothesis_seed = str(SEED)
    if not config.option.markexpr and not config.option.file_or_dir:
        config.option.markexpr = "fast"


def pytest_report_header() -> list[str]:
    seed = f"MERIDIAN_SEED={SEED}" if SEED else "fixed"
    test_sets = TEST_DATA or "left out, because MERIDIAN_TEST_DATA is not set"
    return [f"seed: {seed}", f"public test sets: {test_sets}"]


@functools.cache
def _default_tier(path: Path) -> str:
    for directory in (path, *path.parents):
        if directory in TIER_OF_DIRECTORY:
            return TIER_OF_DIRECTORY[directory]
    return "fast"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep the fast tier from importing the directories of the other tiers, whose packages may not be installed."""
    if config.option.markexpr != "fast" or _default_tier(collection_path) == "fast":
        return None
    fast_directories = [directory for directory, tier in TIER_OF_DIRECTORY.items() if tier == "fast"]
    return None if any(collection_path in directory.parents for directory in fast_directories) else True


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Give each test the marker of its tier, before `-m` selects the tests."""
    selected = []
    deselected = []
    for item in items:
        marked = next((marker.name for marker in item.iter_markers() if marker.name in SLOWER_TIERS), None)
        if marked is None:
            item.add_marker(_default_tier(item.path))

        # `-m` alone would also match the marker of the test's module.
        is_in_another_tier = marked and config.option.markexpr in SLOWER_TIERS and config.option.markexpr != marked
        needs_another_engine = ON_ETCD and item.get_closest_marker("raft_only")
        lacks_test_data = not TEST_DATA and "test_data" in item.fixturenames
        if is_in_another_tier or needs_another_engine or lacks_test_data:
            deselected.append(item)
        else:
            selected.append(item)

    config.hook.pytest_deselected(items=deselected)
    items[:] = selected
    if hasattr(config, "workerinput"):
        interleave_groups(items)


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
    if can_use_memory(request.node.nodeid, request.fixturenames):
        with TemporaryDirectory(prefix="meridian-test-", dir=MEMORY_DIRECTORY, ignore_cleanup_errors=True) as directory:
            yield Path(directory)
    else:
        yield tmp_path


@pytest.fixture
def short_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this process refuse a request that gets no turn after a moment, and not after 20 s."""
    monkeypatch.setattr("consensus.system.hold.HOLD_SECONDS", 0.05)


@pytest.fixture(scope="session")
def test_data(pytestconfig: pytest.Config) -> Path:
    """The directory with the public test sets, which docs/contributing/testing.md lists. No fast test may use it."""
    return pytestconfig.invocation_params.dir / TEST_DATA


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
