"""Background copies of blobs in further regions, and the report of the blobs at risk."""
