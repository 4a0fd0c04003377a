"""Tests that run the benchmark harness against real servers."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from bench.comparison import cases, dataset, rounds
from bench.comparison.cases import BenchmarkCase
from bench.harness import load
from bench.harness.credentials import LONG_LIST_REPOSITORY
from bench.harness.load import LoadFailed, LoadResult
from bench.harness.servers import MERIDIAN, MERIDIAN_TLS, NGINX, RunningServer, ServerMissing, meridian, program, start
from chaos.harness import oci


def fail(server: RunningServer, number: int) -> LoadResult:
    raise LoadFailed("500")


@pytest.mark.slow
def test_harness_starts_meridian_and_measures_a_case(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "require_space", lambda *_: None)  # This case needs only a few kilobytes.
    monkeypatch.setattr("os.sync", lambda: None)  # A sync would wait for the writes of every other test.
    push = cases.push_case("two blobs", cases.upload_with_put, 2, 1000)
    results = rounds.run(tmp_path, [MERIDIAN], [push], 1)
    assert not results.failures
    (measurement,) = results.select("two blobs", "meridian")
    assert measurement.value > 0
    assert results.versions["meridian"] != "unknown"


def test_round_continues_after_a_failed_load(tmp_path: Path) -> None:
    try:
        [program(name) for name in ("nginx", "wrk", "skopeo")]
    except ServerMissing as error:
        pytest.skip(str(error))
    read = next(cases.manifest_cases())
    push = cases.push_case("two layers", cases.upload_with_skopeo, 2, 1000)
    broken = BenchmarkCase("broken", "req/s", fail, supports_file_server=False)
    results = rounds.run(tmp_path, [MERIDIAN, NGINX], [read, broken, push], 1)
    assert [(measurement.case, measurement.server) for measurement in results.measurements] == [
        (read.name, "meridian"),
        (read.name, "nginx"),
        ("two layers", "meridian"),
    ]
    assert all(measurement.value > 0 for measurement in results.measurements)
    assert results.failures == ["broken, meridian: 500"]
    assert list(results.versions) == ["meridian", "nginx"]


def test_tls_case_needs_a_server_that_checks_the_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        program("wrk")
    except ServerMissing as error:
        pytest.skip(str(error))
    monkeypatch.setattr(cases, "TLS_SECONDS", 1)
    case = next(cases.tls_cases())
    with start(MERIDIAN_TLS, tmp_path) as server:
        case.prepare(server)
        assert case.run(server, 0).requests > 0
        with pytest.raises(LoadFailed, match="status 401"):
            cases.check_access(replace(server, token=""), f"/v2/{dataset.REPOSITORY}/manifests/{dataset.TAG}")
        monkeypatch.setattr(load, "connect_to", lambda _, connect=load.connect_to: connect(server))
        with pytest.raises(oci.UnexpectedStatus, match="expected status 401, got 200"):
            case.prepare(server)


def test_whole_pulls_and_tag_lists_need_valid_credentials(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        [program(name) for name in ("go", "wrk")]
    except ServerMissing as error:
        pytest.skip(str(error))
    monkeypatch.setattr(cases, "TLS_SECONDS", 0.5)
    whole_pull = cases.whole_pull_case()
    page = cases.tls_tag_list_case("page", LONG_LIST_REPOSITORY, 5, skipped=2)
    with start(MERIDIAN_TLS, tmp_path) as server:
        for case in (whole_pull, page):
            case.prepare(server)
            assert case.run(server, 0).requests > 0
        with pytest.raises(LoadFailed, match=r"POST /token returned status (401|429)"):
            whole_pull.run(replace(server, account=("robot+bench", "wrong")), 0)


def test_tag_listing_follows_every_page(tmp_path: Path) -> None:
    with meridian(tmp_path) as server, closing(load.connect(server.address)) as connection:
        dataset.store_image(server)
        for tag in ("v2", "v3"):
            oci.call(connection, oci.put_manifest(dataset.REPOSITORY, tag, dataset.image_manifest()))
        paths, tags = load.list_tag_pages(connection, f"/v2/{dataset.REPOSITORY}/tags/list?n=2")
    assert (len(paths), tags) == (2, 3)
