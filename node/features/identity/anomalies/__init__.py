"""The detection of unusual activity in the audit files and the events."""
