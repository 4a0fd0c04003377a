"""The move from Harbor, in three steps: its projects and their access, its images, and its rules."""
