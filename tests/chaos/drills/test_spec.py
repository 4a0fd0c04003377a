"""Tests the format of drill files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from chaos.drills.cli import list_drills
from chaos.drills.spec import InvalidDrill, built_in_files, find_drill, load_drill, with_overrides


def test_built_in_drills_are_valid_and_only_three_are_destructive() -> None:
    drills = {name: load_drill(path) for name, path in built_in_files().items()}
    assert [each.name for each in drills.values()] == list(drills)
    destructive = {name for name, each in drills.items() if any(fault.is_destructive for fault in each.faults)}
    assert destructive == {"disk-loss", "quorum-loss", "restore"}
    reversible = {"region-loss", "leader-loss", "partition", "slow-link", "planned-failover", "rolling-restart"}
    partial = {"store-outage", "disk-full", "hung-process", "clock-jump", "silent-region"}
    links = {"distant-region", "distant-leader", "one-way-cut"}
    assert drills.keys() - destructive == reversible | partial | links | {"data-center-loss"}


def test_list_says_why_a_drill_cannot_run_on_a_live_cluster() -> None:
    rows = json.loads(CliRunner().invoke(list_drills, ["--json"]).stdout)
    reasons = {row["name"]: row["reason"] for row in rows if not row["live"]}
    destructive = dict.fromkeys(("disk-loss", "quorum-loss", "restore"), "it is destructive")
    lab_only = dict.fromkeys(("clock-jump", "distant-region", "distant-leader", "one-way-cut"), "it needs the lab")
    assert reasons == destructive | lab_only


@pytest.mark.e2e
@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "Expected `object`"),
        ("name: [", "while parsing"),
        ("[" * 5000, "recursion"),
        ("#" * 70_000, "larger than"),
        ("{name: ../a, faults: [{action: kill}]}", r"\$.name"),
        ("{name: a, faults: []}", r"\$.faults"),
        ("{name: a, faults: [{action: burn}]}", "burn"),
        ("{name: a, faults: [{action: kill, seconds: .nan}]}", "seconds"),
        ("{name: a, faults: [{action: delay}]}", "need delay_ms"),
        ("{name: a, faults: [{action: hang}]}", "needs process"),
        ("{name: a, faults: [{action: hang, process: supervisor}]}", "supervisor"),
        ("{name: a, faults: [{action: clock-jump}]}", "needs offset_seconds"),
        ("{name: a, faults: [{action: clock-jump, offset_seconds: -30}]}", "at least 600 s"),
        ("{name: a, faults: [{action: hook, start: 'true'}]}", "needs start and stop"),
        ("{name: a, faults: [{action: isolate, region: majority}]}", "majority"),
        ("{name: a, faults: [{action: wipe, region: each}]}", "cannot have the region each"),
        ("{name: a, faults: [{action: wipe}, {action: wipe}]}", "must be the first"),
        ("{name: a, faults: [{action: restore}, {action: kill}]}", "must be the last"),
        ("{name: a, faults: [{action: kill}], objectives: {rto: 1}}", "unknown field `rto`"),
    ],
    ids=lambda value: value[:40],
)
def test_malformed_file_is_refused_with_its_path(tmp_path: Path, content: str, message: str) -> None:
    (path := tmp_path / "drill.yaml").write_text(content)
    with pytest.raises(InvalidDrill, match=f"^{path}: .*{message}"):
        load_drill(path)


def test_unknown_name_lists_the_built_in_drills() -> None:
    with pytest.raises(InvalidDrill, match="region-loss"):
        find_drill("region-los")


def test_overrides_replace_only_what_they_name() -> None:
    drill = with_overrides(load_drill(find_drill("region-loss")), "us", {"rpo_seconds": "0.5", "lost_tags": "null"})
    assert (drill.faults[0].region, drill.objectives.rpo_seconds, drill.objectives.lost_tags) == ("us", 0.5, None)
    assert drill.objectives.pull_rto_seconds == 20
    for objectives in ({"rto": "1"}, {"rpo_seconds": "-1"}, {"rpo_seconds": "soon"}):
        with pytest.raises(InvalidDrill, match="The objectives are pull_rto_seconds"):
            with_overrides(drill, None, objectives)
