"""Blocks, which stop one image in every region, and can move its tags back."""
