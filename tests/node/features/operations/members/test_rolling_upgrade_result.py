"""The end of a rolling upgrade, against a server whose statuses follow a script."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
import pytest

from node.features.operations.members.cli.upgrade import Options, RollingUpgrade, UpgradeStopped
from node.features.operations.members.status import ClusterStatus, MemberRow
from node.features.operations.regions import api as regions


class ScriptedClient:
    """Reports the next release of the member a at each call, and then the last one. "" means that it is down."""

    def __init__(self, *releases: str) -> None:
        self._releases = list(releases)

    def call(self, *_: object) -> ClusterStatus:
        release = self._releases.pop(0) if len(self._releases) > 1 else self._releases[0]
        member = MemberRow("a", "a", "voter", voter=True, up=bool(release), release=release, lag=0)
        return ClusterStatus("id", 11, "a", True, 1, {}, (member,))


def test_finished_member_that_returns_with_the_old_release_is_not_a_success(tmp_path: Path) -> None:
    progress = tmp_path / "progress.json"
    progress.write_text('{"cluster_id": "id", "release": "1.0.0", "finished": ["a"]}')
    options = Options(
        command="true", release="1.0.0", drain=False, allow_downtime=False, timeout=0, settle=0, progress_file=progress
    )
    client: Any = ScriptedClient("", "", "0.10.0")

    with pytest.raises(UpgradeStopped, match=r"a runs release 0\.10\.0, not 1\.0\.0"):
        RollingUpgrade(client, options).run()
    assert progress.exists()


class DrainingClient:
    """A healthy cluster in which only the member a needs the upgrade. `since_ms` is set while its region is drained."""

    def __init__(self) -> None:
        self.release = "0.10.0"
        self.since_ms: int | None = None
        self.refuses_drains = False

    def call(self, operation: object, _: object) -> object:
        if operation is regions.drain_region:
            if self.refuses_drains:
                raise click.ClickException("no response")
            self.since_ms = self.since_ms or 1
        elif operation is regions.undrain_region:
            self.since_ms = None
        elif operation is not regions.get_drain:
            releases = {"a": self.release, "b": "1.0.0", "c": "1.0.0"}
            members = tuple(
                MemberRow(name, name, "voter", voter=True, up=True, release=release, lag=0)
                for name, release in releases.items()
            )
            return ClusterStatus("id", 11, "b", True, 2, {}, members, drained_regions=("a",) if self.since_ms else ())
        return regions.DrainStatus("a", bool(self.since_ms), safe_to_stop=True, waiting_for=(), since_ms=self.since_ms)


@pytest.mark.parametrize(
    ("is_refused", "later_since_ms", "final_since_ms"),
    [(True, 2, 2), (False, 2, 2), (False, 1, None)],
    ids=["request failed", "operator drained again", "own drain"],
)
def test_resumed_run_ends_only_its_own_drain(
    tmp_path: Path, is_refused: bool, later_since_ms: int, final_since_ms: int | None
) -> None:
    progress = tmp_path / "progress.json"
    options = Options(
        command="false", release="1.0.0", drain=True, allow_downtime=True, timeout=0, settle=0, progress_file=progress
    )
    client: Any = DrainingClient()
    client.refuses_drains = is_refused
    with pytest.raises(click.ClickException, match="no response" if is_refused else "exit code 1"):
        RollingUpgrade(client, options).run()

    client.release = "1.0.0"
    client.since_ms = later_since_ms
    RollingUpgrade(client, options).run()
    assert client.since_ms == final_since_ms
