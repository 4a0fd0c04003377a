"""Events, tag history and rollback, and the controller that trims old events."""
