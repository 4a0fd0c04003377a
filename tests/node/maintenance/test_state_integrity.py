"""The nodes on which the periodic search for damage runs."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from consensus.db import files
from consensus.db.damage import Damage, report_damage
from node.maintenance import state_integrity
from tests.support.sleeps import replace_sleep


@pytest.mark.parametrize(
    ("is_member", "is_damaged", "searches"), [(False, False, 1), (True, False, 0), (True, True, 1)]
)
async def test_intact_member_is_left_to_the_check_of_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_member: bool, is_damaged: bool, searches: int
) -> None:
    files.create(tmp_path, "cluster")
    if is_damaged:
        report_damage(tmp_path, Damage("a manifest", is_contained=True))
    search = Mock()
    monkeypatch.setattr(state_integrity, "check_integrity", search)
    replace_sleep(monkeypatch, state_integrity, AsyncMock(side_effect=[None, InterruptedError]))

    with pytest.raises(InterruptedError):
        await state_integrity.check_state_periodically(tmp_path, is_member=is_member)
    assert search.call_count == searches
