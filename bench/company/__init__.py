"""The benchmark of a large company: its images, its traffic, and the operations that run meanwhile."""
