"""The commands for retention, pins, purges, quotas, promotion, webhooks and mirrors."""
