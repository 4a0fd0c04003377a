"""The division of the log between shares: the cost of commands, and the queue in front of the log."""
