"""The console's wording of the API's texts."""

from __future__ import annotations

from node.console.wording import plain
from tests.support.console.client import Browser


def test_only_names_of_kinds_are_replaced() -> None:
    text = "RateLimit pay/RateLimit and WorkloadIdentity GitHub"
    titles = {"RateLimit": "", "WorkloadIdentity": "CI identity"}
    assert plain(titles, text) == "rate limit pay/RateLimit and CI identity GitHub"
    assert plain(titles, "see `meridian get RateLimit`") == "see `meridian get RateLimit`"


async def test_violated_constraints_become_instructions(admin: Browser) -> None:
    for kind, fields, expected in (
        ("TagRule", {}, "Enter at least 1 value."),
        ("Quota", {"spec.max_tags": "1.5"}, "Enter a whole number."),
        ("WorkloadIdentity", {"spec.issuer": "https://a.example", "spec.session": "25"}, "at most 1d."),
    ):
        response = await admin.submit(f"/ui/settings/{kind}/new", "Preview", name="a", **fields)
        assert expected in response.text
