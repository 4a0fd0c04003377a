"""The views of an image that combine several features: its status, its packages, comparisons and pull checks."""
