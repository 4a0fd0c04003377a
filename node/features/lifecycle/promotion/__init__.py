"""Promotion: copying or retagging several images, with their attachments, as one atomic change."""
