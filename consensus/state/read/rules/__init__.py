"""The checks of tag rules, quotas and history limits, which the state machine and the gateways share."""
