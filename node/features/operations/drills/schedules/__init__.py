"""Runs drills on a schedule. The leader claims each run in the log, and another member starts its runner."""
