"""The state behind notifications: the progress of webhooks, and the record of `image.replicated` events."""
