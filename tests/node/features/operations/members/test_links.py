"""Tests of the evidence for a link that works in only one direction."""

from __future__ import annotations

from node.features.operations.members.links import stalled_senders

HEADER = "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode"


def row(remote: str, *, port: int = 5200, state: str = "03", retransmissions: int = 1) -> str:
    return f"0: 0100000A:{port:04X} {remote}:C350 {state} 00000000:00000000 01:00000064 {retransmissions:08X} 0 0 0"


def test_only_requests_to_the_cluster_ports_with_a_repeated_reply_are_stalled() -> None:
    rows = [
        row("0200000A"),
        row("0000000000000000FFFF00000300000A"),
        row("B80D0120000000000000000004000000"),
        row("0500000A", port=5000),
        row("0600000A", state="01"),
        row("0700000A", retransmissions=0),
    ]
    assert stalled_senders("\n".join([HEADER, *rows]), {5200, 5300}) == {"10.0.0.2", "10.0.0.3", "2001:db8::4"}
