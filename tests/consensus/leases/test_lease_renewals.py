"""Only a grant that says nothing new is left out, and never for long."""

from dataclasses import replace

import pytest

from consensus.leases.messages import Grant
from consensus.leases.renewals import Renewals

GRANT = Grant(term=1, incarnation=1, nonce=1, left=3.0, stable=5, commit=5)
REFUSAL = replace(GRANT, left=None, reason="behind")


def test_reports_that_never_end_still_renew() -> None:
    renewals = Renewals(0.25)
    sent = [step for step in range(33) if renewals.is_news(step / 32, "b", replace(GRANT, nonce=step))]
    assert sent == [0, 8, 16, 24, 32]


@pytest.mark.parametrize(
    "other", [REFUSAL, replace(REFUSAL, give_up=True), replace(GRANT, term=2), replace(GRANT, incarnation=2)]
)
def test_anything_else_goes_at_once_and_so_does_what_follows_it(other: Grant) -> None:
    renewals = Renewals(0.25)
    assert all(renewals.is_news(0.0, "b", grant) for grant in (GRANT, other, GRANT))


def test_each_node_has_its_own_and_each_refusal_is_told() -> None:
    renewals = Renewals(0.25)
    assert all(renewals.is_news(0.0, node, GRANT) for node in "bc")
    assert all(renewals.is_news(0.0, "b", REFUSAL) for _ in range(2))
