"""Request metrics, the access log, the log format and multi-process metrics."""

from __future__ import annotations

import gc
import json
import logging
import os
import select
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from node.config.schema import TelemetryConfig
from node.telemetry.logs import FLUSH_BYTES, AccessLog, JsonFormatter, request_id, timestamp
from node.telemetry.metric_files import render_metrics
from node.telemetry.records import RequestRecord
from node.telemetry.requests import PeerObserver, RequestObserver
from tests.support.waiting import until

NO_ACCESS_LOG = TelemetryConfig(access_log=False)


@dataclass
class Record(RequestRecord):
    request_id: str = "r-1"
    method: str = "GET"
    route: str = "blob"
    status: int = 200
    seconds: float = 0.004
    bytes_in: int = 0
    bytes_out: int = 1000
    repository: str = "team/app"
    client: str = "127.0.0.1"


@contextmanager
def pipe() -> Iterator[tuple[int, int]]:
    reader, writer = os.pipe2(os.O_NONBLOCK)
    try:
        yield reader, writer
    finally:
        os.close(reader)
        os.close(writer)


def read_lines(reader: int) -> list[dict[str, object]]:
    try:
        return [json.loads(line) for line in os.read(reader, 1 << 20).splitlines()]
    except BlockingIOError:
        return []


def sample(body: bytes, start: str) -> float:
    return next(float(line.rsplit(" ", 1)[1]) for line in body.decode().splitlines() if line.startswith(start))


def run_script(text: str, directory: Path) -> str:
    """Run Python code in a process with a metrics directory, as the supervisor would, and return its output."""
    program = (
        "from pathlib import Path\nfrom node.telemetry.metrics import *\nfrom node.telemetry.metric_files import *\n"
    )
    program += f"from node.config.schema import TelemetryConfig\n{text}"
    variables = {**os.environ, "PROMETHEUS_MULTIPROC_DIR": str(directory)}
    result = subprocess.run([sys.executable, "-c", program], env=variables, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


# --- Request metrics ---


def test_requests_are_counted_by_route_and_status() -> None:
    observe = RequestObserver("gateway-0", NO_ACCESS_LOG)
    for status in (200, 200, 404):
        observe.request_started()
        observe(Record(route="counted", status=status, bytes_in=5))
    body, content_type = render_metrics()
    assert content_type.startswith("text/plain")
    assert sample(body, 'meridian_http_requests_total{method="GET",route="counted",status="200"}') == 2
    assert sample(body, 'meridian_http_requests_total{method="GET",route="counted",status="404"}') == 1
    assert sample(body, 'meridian_http_request_seconds_bucket{le="0.005",method="GET",route="counted"}') == 3
    assert sample(body, 'meridian_http_request_seconds_bucket{le="0.0025",method="GET",route="counted"}') == 0
    assert sample(body, "meridian_http_in_flight") == 0


async def test_counts_are_published_automatically_inside_an_event_loop() -> None:
    observe = RequestObserver("gateway-0", NO_ACCESS_LOG)
    observe.request_started()
    observe(Record(route="soon"))
    await until(lambda: b'route="soon",status="200"} 1.0' in render_metrics()[0])


def test_labels_contain_no_client_controlled_values() -> None:
    observe = RequestObserver("gateway-0", NO_ACCESS_LOG)
    observe(Record(method="X-MADE-UP", route="labels", repository="from-client/name", request_id="from-client-id"))
    body = render_metrics()[0]
    assert sample(body, 'meridian_http_requests_total{method="OTHER",route="labels",status="200"}') == 1
    assert b"from-client" not in body
    assert b"MADE-UP" not in body


async def test_observing_a_request_makes_few_function_calls() -> None:
    """The observer runs for every request. This test counts its calls, and the benchmarks measure its speed."""
    with pipe() as (_, writer):
        observe = RequestObserver("gateway-0", TelemetryConfig(), descriptor=writer)
        calls = [_calls(observe, Record()) for _ in range(100)]
        observe.close()
    assert max(calls[1:]) < 40, "about 20 calls are expected"


def _calls(observe: RequestObserver, record: Record) -> int:
    events: list[str] = []
    gc.disable()  # A collection would add the calls of unrelated finalizers.
    sys.setprofile(lambda _, event, __: events.append(event))
    try:
        observe.request_started()
        observe(record)
    finally:
        sys.setprofile(None)
        gc.enable()
    return sum(event in {"call", "c_call"} for event in events)


async def test_access_log_line_describes_the_request() -> None:
    with pipe() as (reader, writer):
        observe = RequestObserver("gateway-0", TelemetryConfig(), descriptor=writer)
        observe(Record(repository="a/b", status=201, seconds=0.5))
        assert read_lines(reader) == []
        observe.close()
        (line,) = read_lines(reader)
    assert line["event"] == "request"
    assert line["process"] == "gateway-0"
    assert (line["request_id"], line["repository"], line["status"], line["seconds"]) == ("r-1", "a/b", 201, 0.5)
    assert str(line["time"]).endswith("Z")


async def test_successful_peer_polling_is_counted_but_not_logged() -> None:
    labels = {"method": "GET", "route": "inventory", "status": "200"}
    before = REGISTRY.get_sample_value("meridian_http_requests_total", labels) or 0  # Other tests use this route too.
    with pipe() as (reader, writer):
        observe = RequestObserver("gateway-0", TelemetryConfig(), descriptor=writer)
        PeerObserver(observe)(Record(route="inventory", status=200))
        PeerObserver(observe)(Record(route="inventory", status=503))
        observe.close()
        assert [line["status"] for line in read_lines(reader)] == [503]
    assert REGISTRY.get_sample_value("meridian_http_requests_total", labels) == before + 1


# --- Access log buffering ---


async def test_buffered_lines_are_flushed_automatically() -> None:
    with pipe() as (reader, writer):
        log = AccessLog(writer)
        log.write({"a": 1})
        log.write({"a": 2})
        assert read_lines(reader) == []
        poll = select.poll()
        poll.register(reader, select.POLLIN)
        await until(lambda: poll.poll(0))
        assert read_lines(reader) == [{"a": 1}, {"a": 2}]


async def test_full_buffer_is_flushed_immediately() -> None:
    with pipe() as (reader, writer):
        log = AccessLog(writer)
        for _ in range(FLUSH_BYTES // 1024):
            log.write({"fill": "x" * 1024})
        assert len(os.read(reader, FLUSH_BYTES)) == FLUSH_BYTES
        log.flush()


def test_lines_are_written_immediately_outside_an_event_loop() -> None:
    with pipe() as (reader, writer):
        AccessLog(writer).write({"path": "\udcff\r\n"})
        assert read_lines(reader) == [{"path": "\udcff\r\n"}]


def test_write_to_a_closed_pipe_does_not_raise() -> None:
    reader, writer = os.pipe()
    os.close(reader)
    AccessLog(writer).write({"a": 1})
    os.close(writer)


# --- Log format ---


def formatted(message: str, level: int = logging.INFO, **extra: object) -> dict[str, object]:
    logger = logging.Logger("node.test")
    record = logger.makeRecord("node.test", level, "f", 1, message, (), None, extra=extra)
    line = JsonFormatter("metadata").format(record)
    assert "\n" not in line
    assert "\r" not in line
    return dict(json.loads(line))


def test_event_is_logged_with_its_fields() -> None:
    line = formatted("process_started", logging.WARNING, child="gateway-0", pid_of_child=7)
    assert (line["event"], line["level"], line["process"]) == ("process_started", "warning", "metadata")
    assert (line["child"], line["pid_of_child"]) == ("gateway-0", 7)
    assert "message" not in line


def test_free_text_is_a_message_and_cannot_forge_a_line() -> None:
    line = formatted('bad name: x\r\n{"event": "forged"}')
    assert line["event"] == "message"
    assert line["message"] == 'bad name: x\r\n{"event": "forged"}'


def test_fields_are_truncated_and_cannot_override_the_event() -> None:
    line = formatted("disk_failed", path="x" * 100_000, event="forged")
    assert len(str(line["path"])) == 16384
    assert line["event"] == "disk_failed"


def test_lists_and_dicts_are_logged_as_json() -> None:
    line = formatted("push_failed", stores=["a", "b"], members={"eu": "down", 7: (1, None, Path("/x"))}, ids={3})
    assert line["stores"] == ["a", "b"]
    assert line["members"] == {"eu": "down", "7": [1, None, "/x"]}
    assert line["ids"] == [3]


def test_long_list_is_logged_as_truncated_text() -> None:
    stores = ["store"] * 100_000
    assert formatted("push_failed", stores=stores)["stores"] == json.dumps(stores)[:16384]


def test_request_id_is_logged_only_during_its_request() -> None:
    token = request_id.set("r-7")
    try:
        assert formatted("request_failed")["request_id"] == "r-7"
    finally:
        request_id.reset(token)
    assert "request_id" not in formatted("request_failed")


def test_exception_is_logged_in_a_json_field() -> None:
    try:
        int("two\nlines")
    except ValueError:
        record = logging.makeLogRecord({"msg": "request_failed", "exc_info": sys.exc_info()})
    line = json.loads(JsonFormatter("metadata").format(record))
    assert "ValueError: invalid literal" in line["exception"]


def test_timestamps_are_utc_with_milliseconds() -> None:
    assert timestamp(0) == "1970-01-01T00:00:00.000Z"
    assert timestamp(1_700_000_000_042) == "2023-11-14T22:13:20.042Z"


def test_library_logs_and_warnings_go_to_stderr_as_json(tmp_path: Path) -> None:
    text = (
        "import logging, sys, warnings\n"
        "configure_logging('metadata', TelemetryConfig(log_level='warning'))\n"
        "configure_logging('metadata', TelemetryConfig(log_level='warning'))\n"
        "logging.getLogger('node.x').info('not_shown')\n"
        "logging.getLogger('library.x').error('from %s', 'a library')\n"
        "warnings.warn('odd')\n"
        "print(len(logging.getLogger().handlers))\n"
        "sys.stderr = sys.stdout\n"
    )
    program = f"from node.telemetry.logs import *\nfrom node.config.schema import TelemetryConfig\n{text}"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    lines = [json.loads(line) for line in result.stderr.splitlines()]
    assert result.stdout == "1\n"
    assert [line["logger"] for line in lines] == ["library.x", "py.warnings"]
    assert lines[0]["message"] == "from a library"


# --- Metrics of several processes ---


@pytest.mark.e2e
def test_any_process_reports_totals_that_include_exited_processes(tmp_path: Path) -> None:
    directory = tmp_path / "metrics [a]"
    run_script("print(prepare_metrics(Path(%r)))" % str(directory), directory)  # noqa: UP031
    work = "import os\nBYTES_IN.inc(3)\nOPEN_UPLOADS.set(5)\nAPPEND_SECONDS.observe(0.01)\n"
    first = int(run_script(work + "print(os.getpid())", directory))
    second = int(run_script(work + "print(os.getpid())", directory))
    body = run_script("print(render_metrics()[0].decode())", directory).encode()
    assert sample(body, "meridian_http_received_bytes_total") == 6
    assert sample(body, "meridian_uploads_open") == 10
    run_script(f"child_ended({first})\nchild_ended({second})\nchild_ended({second})", directory)
    as_gateway = "[each.collector for each in METRICS]\nprint(render_metrics()[0].decode())"
    body = run_script(as_gateway, directory).encode()
    assert sample(body, "meridian_http_received_bytes_total") == 6
    assert sample(body, "meridian_uploads_open") == 0
    assert sample(body, 'meridian_log_append_seconds_bucket{le="0.01"}') == 2
    assert not [file for file in directory.iterdir() if f"_{first}." in file.name or f"_{second}." in file.name]


def test_prepare_metrics_empties_and_exports_the_directory(tmp_path: Path) -> None:
    (tmp_path / "counter_1.db").write_bytes(b"left by a previous run")
    out = run_script(
        f"print(prepare_metrics(Path({str(tmp_path)!r}))['PROMETHEUS_MULTIPROC_DIR'])", tmp_path / "unused"
    )
    assert out.strip() == str(tmp_path)
    assert not (tmp_path / "counter_1.db").exists()


def test_metric_files_are_preallocated(tmp_path: Path) -> None:
    run_script("open_files()", tmp_path)
    files = list(tmp_path.glob("*.db"))
    assert len(files) == 4
    for file in files:
        assert file.stat().st_blocks * 512 >= file.stat().st_size >= 65536


def test_process_without_a_metrics_directory_counts_locally(tmp_path: Path) -> None:
    out = run_script("BYTES_IN.inc()\nprint(render_metrics()[0].decode())", tmp_path / "is" / "not" / "there")
    assert sample(out.encode(), "meridian_http_received_bytes_total") == 1


SIMULATE_FULL_DISK = "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))\n"
FORK_CHILD = """
import os
if (pid := os.fork()) == 0:
    BYTES_IN.inc()
    os._exit(0)
os.waitpid(pid, 0)
"""


@pytest.mark.parametrize("full_from_the_start", [False, True])
def test_supervisor_counts_restarts_on_a_full_disk(full_from_the_start: bool, tmp_path: Path) -> None:
    prepare = f"prepare_metrics(Path({str(tmp_path)!r}))\n"
    before = (
        SIMULATE_FULL_DISK + prepare + FORK_CHILD if full_from_the_start else prepare + FORK_CHILD + SIMULATE_FULL_DISK
    )
    out = run_script(
        before + "child_ended(pid)\nRESTARTS.labels('metadata').inc()\nprint(render_metrics()[0].decode())",
        tmp_path,
    )
    assert sample(out.encode(), 'meridian_process_restarts_total{process="metadata"}') == 1


def test_gauges_of_a_silent_process_expire_and_its_counters_stay(tmp_path: Path) -> None:
    script = """
from consensus.system import clock
IS_LEADER.set(1)
OPEN_UPLOADS.set(5)
BYTES_IN.inc()
renewed_at = clock.monotonic()
clock.monotonic = lambda: renewed_at
renew_gauges()
for age in (GAUGE_SECONDS - 1, GAUGE_SECONDS + 1):
    clock.monotonic = lambda: renewed_at + age
    print(render_metrics()[0].decode(), "---")
"""
    current, expired, _ = run_script(script, tmp_path).split("---")
    for line in ("\nmeridian_is_leader 1", "\nmeridian_uploads_open 5"):
        assert (line in current, line in expired) == (True, False)
    assert sample(expired.encode(), "meridian_http_received_bytes_total") == 1
    assert "last_heartbeat" not in current


HOLD_LOCK = "import fcntl\nfcntl.flock(os.open(os.environ['PROMETHEUS_MULTIPROC_DIR'], 0), fcntl.LOCK_EX)\n"
FILL_DISK = "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))\n"


@pytest.mark.e2e
@pytest.mark.parametrize("obstacle", [FILL_DISK, HOLD_LOCK], ids=["full disk", "stopped lock holder"])
def test_gauges_of_a_dead_process_go_at_once_and_its_counters_are_merged_later(obstacle: str, tmp_path: Path) -> None:
    work = "import os\nIS_LEADER.set(1)\nBYTES_IN.inc()\nprint(os.getpid())"
    pid = int(run_script(work, tmp_path))
    end_child = f"child_ended({pid})\nprint(render_metrics()[0].decode())"

    body = run_script(f"import os\nopen_files()\n{obstacle}{end_child}", tmp_path)
    assert "\nmeridian_is_leader 1" not in body
    assert sample(body.encode(), "meridian_http_received_bytes_total") == 1
    assert (tmp_path / f"counter_{pid}.db").exists()

    body = run_script("child_ended(1)\nprint(render_metrics()[0].decode())", tmp_path)
    assert sample(body.encode(), "meridian_http_received_bytes_total") == 1
    assert not list(tmp_path.glob(f"*_{pid}.db"))


def test_gauge_is_absent_until_a_process_sets_it(tmp_path: Path) -> None:
    script = "TLS_EXPIRY.collector\nDISK_FREE_BYTES.set(0)\nprint(render_metrics()[0].decode())"
    samples = [line for line in run_script(script, tmp_path).splitlines() if line.startswith("meridian_")]
    assert samples == ["meridian_store_free_bytes 0.0"]
