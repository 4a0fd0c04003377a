"""The end of a rolling upgrade, against a server whose statuses follow a script."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from node.features.operations.members.cli.upgrade import Options, RollingUpgrade, UpgradeStopped
from node.features.operations.members.status import ClusterStatus, MemberRow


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
    progress.write_text('{"cluster_id": "id", "release": "0.11.0", "finished": ["a"]}')
    options = Options(
        command="true", release="0.11.0", drain=False, allow_downtime=False, timeout=0, settle=0, progress_file=progress
    )
    client: Any = ScriptedClient("", "", "0.10.0")

    with pytest.raises(UpgradeStopped, match=r"a runs release 0\.10\.0, not 0\.11\.0"):
        RollingUpgrade(client, options).run()
    assert progress.exists()
