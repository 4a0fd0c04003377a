"""What the `members` feature adds to a node and to the CLI."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.members import api, members, removal, status, upgrade

    return ServerParts(
        kinds=(upgrade.UPGRADE_POLICY,),
        controllers=(removal.CONTROLLER, upgrade.CONTROLLER),
        operations=(
            api.get_status,
            status.get_cluster_status,
            api.get_leases,
            api.move_leader,
            members.update_member,
            removal.remove_member,
            removal.get_removal,
            removal.cancel_removal,
            upgrade.get_cluster_version,
        ),
        peer_calls=(upgrade.version,),
    )


FEATURE = Feature(server_parts=_server_parts)
