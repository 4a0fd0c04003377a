"""Accounts and logins, the audit trail, and the detection of unusual activity."""
