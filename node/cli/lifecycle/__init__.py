"""The commands for retention, pins, purges, quotas, promotion and webhooks."""
