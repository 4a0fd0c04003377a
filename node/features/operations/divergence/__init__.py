"""Detection of members whose log or state differs from the others', and recovery of the writes that only they have."""
