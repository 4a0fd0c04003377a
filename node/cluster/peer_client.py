"""Construction of the client for the other members' peer APIs. Only cluster members import this module."""

from node.cluster.membership import MemberView
from node.config.schema import Config
from node.pki.peer_tls import client_context
from node.runtime.faults import FaultFile
from node.supervisor.handles import runtime_directory
from replication.peers.client import PeerClient


def create_peer_client(config: Config, members: MemberView) -> PeerClient:
    """Create a client, which the caller must close. Raises OSError if the certificates cannot be loaded."""
    return PeerClient(
        members,
        config.cluster.id,
        client_context(config),
        region=config.node.region,
        congestion_control=config.cluster.congestion_control,
        link_delay=FaultFile(runtime_directory(config)).link_delay,
        qualified_id=members.qualified_id,
    )
