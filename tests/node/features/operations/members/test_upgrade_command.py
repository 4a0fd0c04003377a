"""The releases that `meridian cluster upgrade` accepts."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import click
import pytest

from consensus.version import MAX_CLUSTER_VERSION, RELEASE
from node.client.api import ApiClient
from node.features.operations.members.cli.upgrade import Options, RollingUpgrade, upgrade
from node.features.operations.members.status import ClusterStatus, MemberRow


@pytest.mark.parametrize(
    ("release", "reported"),
    [("1.0.0", "1.0.0"), ("1.0.0.dev0", "1.0.0.dev0"), ("1.0.0-dev.0", "1.0.0.dev0"), ("1.0.0-rc.1", "1.0.0rc1")],
)
@pytest.mark.parametrize("prefix", ["", "v"])
def test_a_release_is_spelled_as_members_report_it(prefix: str, release: str, reported: str) -> None:
    context = upgrade.make_context("upgrade", ["--exec", "true", "--release", prefix + release])
    assert context.params["release"] == reported


@pytest.mark.parametrize("release", ["", "latest", "0.11", "0.11.0 ", "0.11.0.1", "0.011.0", "1.0.0-x"])
def test_an_invalid_release_is_refused(release: str) -> None:
    with pytest.raises(click.BadParameter, match="is not a release"):
        upgrade.make_context("upgrade", ["--exec", "true", "--release", release])


def test_a_release_below_the_cluster_version_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(release: str, cluster_version: int) -> None:
        status = ClusterStatus("id", cluster_version, "a", True, 1, {}, ())
        monkeypatch.setattr(RollingUpgrade, "status", lambda _: status)
        options = Options(
            command="true",
            release=release,
            drain=False,
            allow_downtime=False,
            timeout=1,
            settle=0,
            progress_file=tmp_path / "progress.json",
        )
        with closing(ApiClient("http://127.0.0.1:1")) as client:
            RollingUpgrade(client, options)

    start(RELEASE, cluster_version=MAX_CLUSTER_VERSION)
    with pytest.raises(click.ClickException, match=f"cannot run at cluster version {MAX_CLUSTER_VERSION}"):
        start("0.1.0", cluster_version=MAX_CLUSTER_VERSION)

    start("99.0.0", cluster_version=MAX_CLUSTER_VERSION + 1)
    with pytest.raises(click.ClickException, match="Choose a release after"):
        start(RELEASE, cluster_version=MAX_CLUSTER_VERSION + 1)


@pytest.mark.parametrize(("tolerated_failures", "is_drained"), [(0, False), (1, True)])
def test_a_voter_that_the_quorum_needs_is_not_drained(tmp_path, monkeypatch, tolerated_failures, is_drained):
    """Such a drain would wait for ever for the other regions to have a quorum."""
    members = tuple(MemberRow(name, name, "voter", voter=True, up=True) for name in "ab")
    status = ClusterStatus("id", MAX_CLUSTER_VERSION, "a", True, tolerated_failures, {}, members)
    monkeypatch.setattr(RollingUpgrade, "status", lambda _: status)
    progress = tmp_path / "progress.json"
    options = Options(
        command="true", release="", drain=True, allow_downtime=True, timeout=1, settle=0, progress_file=progress
    )

    with closing(ApiClient("http://127.0.0.1:1")) as client:
        assert RollingUpgrade(client, options).needs_drain(status, members[0]) == is_drained
