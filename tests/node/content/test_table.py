"""Crosses every way in and out with access, admission, residency, quota and audit, by using it on a running node."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.content_paths.paths import APP, IMAGE
from tests.support.content_paths.site import Site
from tests.support.content_paths.table import CHECKS, WAYS, Way
from tests.support.management import document

SCOPE = {"repositories": ["team/**", "meridian/**"]}
RESTRICTIONS = {
    "admission": document("AdmissionPolicy", "blocked", {**SCOPE, "blocked_digests": [IMAGE.digest]}),
    # Allow lists do not name the regions that they deny, so these two also cover regions that are added later.
    "region": document("ResidencyRule", "not-here", {**SCOPE, "allowed_regions": ["us"]}),
    "destination": document("ResidencyRule", "not-there", {**SCOPE, "allowed_regions": ["eu"]}),
}


@pytest.mark.e2e
@pytest.mark.parametrize("check", [*CHECKS, "audit"])
@pytest.mark.parametrize("way", WAYS, ids=lambda way: way.use.__name__)
async def test_way_meets_check(site: Site, way: Way, check: str) -> None:
    if check == "access":
        site.robot = await site.node.robot("outsider", "maintainer", "other/**")
    elif check == "quota":
        site.restrictions += [document("Quota", project, {"max_bytes": 1}) for project in ("team", "meridian")]
    elif check in RESTRICTIONS:
        site.restrictions.append(RESTRICTIONS[check])

    got_through = await way.use(site)

    records = await site.recorded()
    is_denial_recorded = any(type_ == "request.denied" for type_, _ in records)
    outcome = "passes" if got_through else "refused" if is_denial_recorded else "skipped"
    assert outcome == ("passes" if check == "audit" else way.outcomes[CHECKS.index(check)]), site.node.audited
    if got_through and way.record:
        assert (way.record, APP) in records
    if check == "audit":
        assert not is_denial_recorded, site.node.audited


def test_documentation_has_the_table() -> None:
    page = (Path(__file__).parents[3] / "docs/contributing/internals/content-checks.md").read_text()
    for way in WAYS:
        record = f"`{way.record}`" if way.record else "none"
        assert f"| {' | '.join((way.name, *way.outcomes, record))} |" in page
