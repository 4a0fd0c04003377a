"""Checks when a new grantor stops waiting for the leases of earlier terms (rule 7).

The first check is the safety property: no node may still hold such a lease. The second is stricter than safety needs.
It checks that the votes shorten the wait only after an ordinary election, as `consensus.raft.election` promises.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from chaos.simulation.checker import InvariantViolation, RaftChecker
from chaos.simulation.leased.metadata import SimulatedMetadataServer
from chaos.simulation.machine import Machine
from consensus.leases import LEASE_SECONDS, NEVER, drift_margin
from consensus.raft.core import RaftCore
from consensus.raft.pysyncobj_pin import RaftRole

_FULL_WAIT_SECONDS = LEASE_SECONDS + 2 * drift_margin(LEASE_SECONDS)


@dataclass(slots=True)
class _ObservedProcess:
    """The observations from a process's last step. Times are on the clock of its machine."""

    membership_version: int
    observed_at: float
    membership_changed_after: float = NEVER
    election_term: int = 0  # The term of its last election.
    full_wait_reason: str = ""  # Why that election must not shorten the wait, if there is a reason.


class FailoverChecker:
    """The checker of the wait for old leases. It raises `InvariantViolation` at the tick that ends a wait too early."""

    def __init__(self, servers: Mapping[str, SimulatedMetadataServer], raft_checker: RaftChecker) -> None:
        self._servers = servers
        self._raft_checker = raft_checker
        self._processes: dict[str, _ObservedProcess] = {}
        self.shortened_terms: set[int] = set()  # The terms, except the first, whose wait counted from the votes.

    def on_start(self, machine: Machine) -> None:
        """Start observing a new process."""
        if machine.member is not None:
            version = _membership_version(machine.member.core)
            self._processes[machine.name] = _ObservedProcess(version, machine.boottime())

    def after_step(self, machine: Machine) -> None:
        """Record a change of a member's membership, and the circumstances of an election that it has started."""
        if machine.member is None:
            return

        core = machine.member.core
        process = self._processes[machine.name]
        if _membership_version(core) != process.membership_version:
            process.membership_version = _membership_version(core)
            process.membership_changed_after = process.observed_at
        process.observed_at = machine.boottime()

        if core.term != process.election_term and core.role is not RaftRole.FOLLOWER:
            process.election_term = core.term
            process.full_wait_reason = self._full_wait_reason(machine, core, process)

    def on_tick(self, server: SimulatedMetadataServer) -> None:
        """Check the wait of this server's grantor, if it has one."""
        grantor = server.grantor
        proof = server.leader_proof
        if grantor is None or proof is None:
            return

        name = server.machine.name
        if not grantor.is_waiting_for_old_leases(server.machine.boottime()):
            self._check_no_old_lease(name, grantor.term)
        if proof.predecessors_silent_since is None:
            return

        process = self._processes[name]
        if process.election_term == proof.term and process.full_wait_reason:
            detail = f"{name} shortened its wait in term {proof.term}, although {process.full_wait_reason}"
            raise InvariantViolation("only an ordinary election shortens the wait for old leases", detail)
        if proof.term > min(self._raft_checker.leaders):
            self.shortened_terms.add(proof.term)

    def _check_no_old_lease(self, grantor_name: str, term: int) -> None:
        for name, server in self._servers.items():
            status = server.lease_status()
            if status is None or status.term >= term:
                continue
            seconds = status.lease_until - server.machine.boottime()
            if seconds > 0:
                detail = (
                    f"{grantor_name} has stopped waiting in term {term}, but the lease of {name} from term "
                    f"{status.term} is valid for another {seconds:.2f} s"
                )
                raise InvariantViolation("old leases end before a new grantor publishes", detail)

    def _full_wait_reason(self, machine: Machine, core: RaftCore, process: _ObservedProcess) -> str:
        if (machine.name, core.term) in self._raft_checker.transfers:
            return "the leadership was transferred to it"
        if core.membership and core.membership.etcd:
            return "a migration is in progress"
        if machine.boottime() < process.membership_changed_after + _FULL_WAIT_SECONDS:
            return "the membership has just changed"
        return ""


def _membership_version(core: RaftCore) -> int:
    return core.membership.version if core.membership else 0
