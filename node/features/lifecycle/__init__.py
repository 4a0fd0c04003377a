"""What happens to an image after its push: tag rules, promotion, webhooks and retention."""
