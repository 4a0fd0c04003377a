"""The command handlers that act on whole images: removal by retention, purging, restoring and promotion.

An image is a manifest with its descendants and its attachments. An attachment is a referrer, or the target of a tag
such as `sha256-<hex>.sig`. Signatures and SBOMs take both forms.
"""
