"""Background copies of blobs in further regions, the report of the blobs at risk, and the removal of members."""
