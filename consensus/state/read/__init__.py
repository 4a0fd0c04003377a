"""The read transactions and the queries of the applied state. Nothing in this package writes."""
