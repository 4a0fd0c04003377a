"""The commands that list events, and that show and undo the changes to tags."""
