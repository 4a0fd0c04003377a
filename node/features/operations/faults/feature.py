"""The declaration of the `faults` feature."""

from node.features.declaration import Feature, ServerParts


def _server_parts() -> ServerParts:
    from node.features.operations.faults import api, hooks, member

    return ServerParts(
        controllers=(member.CONTROLLER,),
        operations=(api.inject_fault, api.clear_fault, api.list_faults),
        peer_calls=(member.fault_state, member.change_fault),
        gateway_hooks=hooks.gateway_hooks,
    )


FEATURE = Feature(server_parts=_server_parts)
