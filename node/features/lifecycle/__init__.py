"""The lifecycle of a pushed image: tag rules, promotion, webhooks and retention."""
