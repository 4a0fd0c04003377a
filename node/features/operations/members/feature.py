"""What the `members` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.members import api, members, status, upgrade

    return ServerParts(
        kinds=(upgrade.UPGRADE_POLICY,),
        controllers=(upgrade.CONTROLLER,),
        operations=(
            api.get_status,
            status.get_cluster_status,
            api.get_leases,
            api.move_leader,
            members.update_member,
            upgrade.get_cluster_version,
        ),
        peer_calls=(upgrade.version,),
    )


FEATURE = Feature(server_parts=_server_parts)
