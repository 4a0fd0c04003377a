"""Real nodes go from one voter to five and back to three, under load and with crashes. MERIDIAN_SEED varies the run."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.membership.run import run
from tests.support.seeds import SEED


@pytest.mark.timeout(900)
async def test_history_is_linearizable_and_every_acknowledged_image_pulls_everywhere(tmp_path: Path) -> None:
    report = await run(SEED, tmp_path)
    print(*report.steps, f"{len(report.history)} operations", sep="\n")
    assert not report.findings, "\n".join(map(str, report.findings))
