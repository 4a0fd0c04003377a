"""The views that combine several features: reports on images, and the main pages of the console."""
