"""Tag rules and quotas. The state machine enforces them (see `consensus.state.apply`)."""
