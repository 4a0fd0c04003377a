"""A machine whose IP address has changed needs no change to its configuration."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.lab.cluster import create_lab
from chaos.lab.namespaces import namespaces_unavailable_reason
from chaos.lab.topology import load_topology
from tests.support.membership.checks import push_tag, wait_for_voters
from tests.support.nodes import wait_until_ready

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(namespaces_unavailable_reason()), reason="needs namespaces")]


def test_member_records_the_address_that_its_machine_has_now(tmp_path: Path) -> None:
    with create_lab(load_topology(), tmp_path) as lab:
        present = lab.wan.endpoints["us"].raft
        host = present.partition(":")[0]
        former_host = f"{host.rpartition('.')[0]}.200"
        for name, node in lab.nodes.items():
            addresses = {other: lab.wan.peer_addresses(name, other) for other in lab.nodes}
            raft, peer_api = (address.replace(host, former_host) for address in addresses["us"])
            lab.enroll(name, node, {**addresses, "us": (raft, peer_api)})

        for node in lab.nodes.values():
            node.start()
        assert lab["us"].wait_for("address_recorded")["address"] == present
        wait_for_voters(lab, *lab.nodes)
        wait_until_ready(lab["us"])
        push_tag(lab["us"], "v1")
