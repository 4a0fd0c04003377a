"""The number of lease messages that a member sends while it is overloaded."""

from __future__ import annotations

from collections import Counter
from dataclasses import fields, replace
from typing import Any
from unittest.mock import Mock

import pytest

from consensus.leases import NEVER
from consensus.leases.messages import StableIndex
from consensus.leases.ticker import LeaseTicker, TickerIo
from consensus.log.port import LeaderProof, LogStatus
from consensus.model.members import Member, Membership
from consensus.replica import AppliedState
from consensus.system.overload import MAX_BATCH_SECONDS

NAMES = [f"member-{number}" for number in range(12)]
STEP_SECONDS = 0.005
WRITES = 200


class BusyMember:
    """The log and the replica of the first member, which applies one entry in each step."""

    def __init__(self, *, is_leader: bool, is_overloaded: bool) -> None:
        self.now = 1000.0
        membership = Membership("cluster", 1, tuple(Member(name, name) for name in NAMES))
        self.applied_state = AppliedState(1, 1, 1, frozenset(), 0, membership)
        self.status = LogStatus(term=1, leader=NAMES[not is_leader], is_leader=is_leader, first_index=1, commit=1)
        self.leader_proof: LeaderProof | None = None
        self.allow_tombstone_compaction = self.request_checkpoint = Mock()

        self.io: dict[str, Any] = {field.name: Mock() for field in fields(TickerIo)}
        self.io |= {"boottime": lambda: self.now, "wall_ms": lambda: 0, "peers": lambda: NAMES[1:]}
        self.io |= {"take_requests": list, "round_trips": lambda _: 0.01, "is_overloaded": lambda _: is_overloaded}
        self.ticker = LeaseTicker(
            NAMES[0], 1, replica=self, log=self, io=TickerIo(**self.io), last_confirmed=(NEVER, 0)
        )

    def write(self) -> None:
        """Apply WRITES entries after any old leases have expired, and then run the tick that is due next."""
        for step in range(WRITES + 1):
            self.now += 60 if step == 1 else STEP_SECONDS
            applied = self.applied_state.applied + 1
            self.applied_state = replace(self.applied_state, applied=applied)
            self.leader_proof = LeaderProof(1, 1, self.now, applied) if self.status.is_leader else None
            due_at = self.ticker.tick()

        self.now = min(due_at, self.now + MAX_BATCH_SECONDS)
        self.ticker.tick()


@pytest.mark.parametrize(("is_overloaded", "expected"), [(False, WRITES), (True, 10)])
def test_reports_are_batched_only_under_overload(is_overloaded: bool, expected: int) -> None:
    member = BusyMember(is_leader=False, is_overloaded=is_overloaded)
    member.write()

    requests = [call.args[1] for call in member.io["send_request"].call_args_list]
    assert len(requests) == pytest.approx(expected, abs=2)
    assert requests[-1].applied == member.applied_state.applied


@pytest.mark.parametrize(("is_overloaded", "expected"), [(False, WRITES), (True, 10)])
def test_stable_index_is_batched_only_under_overload(is_overloaded: bool, expected: int) -> None:
    member = BusyMember(is_leader=True, is_overloaded=is_overloaded)
    member.write()

    sent = [call.args for call in member.io["send_to_holder"].call_args_list]
    counts = Counter(name for name, message in sent if isinstance(message, StableIndex))
    assert counts[NAMES[1]] == pytest.approx(expected, abs=2)
    assert sent[-1][1].stable == member.applied_state.applied
