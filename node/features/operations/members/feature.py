"""The declaration of the `members` feature."""

from node.features.declaration import CliCommand, Feature, ServerParts


def _server_parts() -> ServerParts:
    from consensus.model.members import MEMBERSHIP_KIND, Membership
    from consensus.state.read.internal_kinds import InternalKind
    from node.cluster.former_members import HANDOVERS
    from node.features.operations.members import (
        api,
        contacts,
        handover,
        hooks,
        members,
        moves,
        proxy_check,
        rejoin,
        removal,
        removal_checks,
        status,
        upgrade,
    )

    return ServerParts(
        controllers=(contacts.CONTROLLER, moves.CONTROLLER, rejoin.CONTROLLER, removal.CONTROLLER, upgrade.CONTROLLER),
        operations=(
            api.get_status,
            status.get_cluster_status,
            status.get_cluster_summary,
            proxy_check.check_outbound,
            api.get_leases,
            api.move_leader,
            members.update_member,
            removal.remove_member,
            removal.get_removal,
            removal.cancel_removal,
            upgrade.get_cluster_version,
        ),
        peer_calls=(
            moves.locate,
            upgrade.version,
            status.inspect,
            status.relay_inspection,
            handover.list_files,
            handover.read_part,
            handover.write_part,
        ),
        gateway_hooks=hooks.gateway_hooks,
        internal_kinds=(InternalKind(MEMBERSHIP_KIND, Membership), removal_checks.VERIFICATIONS, HANDOVERS),
    )


FEATURE = Feature(
    commands=(
        CliCommand(
            "doctor",
            f"{__package__}.cli.doctor:doctor",
            "Check a node and its cluster, and show how to fix each problem.",
            "Health",
        ),
        CliCommand(
            "status",
            f"{__package__}.cli.status:status",
            "Show the health of the cluster and its regions.",
            "Health",
        ),
        CliCommand(
            "node",
            f"{__package__}.cli.members:node",
            "List, change, remove and replace the members of the cluster.",
            "Operations",
        ),
        CliCommand(
            "admin move-leader",
            f"{__package__}.cli.members:move_leader",
            "Transfer leadership to another member.",
            "Operations",
        ),
        CliCommand(
            "cluster upgrade",
            f"{__package__}.cli.upgrade:upgrade",
            "Upgrade or restart the members one at a time, with the leader last.",
        ),
        CliCommand(
            "node remove",
            f"{__package__}.cli.removal:remove",
            "Remove a member from the cluster, and revoke its certificate.",
        ),
        CliCommand(
            "admin rejoin",
            f"{__package__}.cli.recovery:rejoin",
            "Discard a stopped member's log, so that it joins again.",
            "Recovery",
        ),
        CliCommand(
            "cluster recover",
            f"{__package__}.cli.recovery:recover",
            "Make a new cluster from this node after the quorum is lost for good.",
        ),
        CliCommand(
            "admin adopt-store",
            f"{__package__}.cli.recovery:adopt_store",
            "Let this node use a blob store of a cluster that is gone.",
            "Recovery",
        ),
        CliCommand(
            "admin clear-alarm",
            f"{__package__}.cli.recovery:clear_alarm",
            "Let a stopped member start again with the data that it has.",
            "Recovery",
        ),
        CliCommand(
            "admin hash",
            f"{__package__}.cli.node:hash_state",
            "Print this node's applied index and state hash.",
            "Health",
        ),
        CliCommand(
            "admin node-status", f"{__package__}.cli.node:status", "Show the status and readiness of a node.", "Health"
        ),
        CliCommand(
            "node list",
            f"{__package__}.cli.listing:list_members",
            "List the members with their releases, read leases and links.",
        ),
    ),
    server_parts=_server_parts,
)
