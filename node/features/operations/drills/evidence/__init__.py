"""The evidence of drills for a period: a directory of files that the cluster signs, and that verifies offline."""
