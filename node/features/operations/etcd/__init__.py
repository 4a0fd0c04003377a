"""The migration of a running cluster from the embedded Raft to etcd."""
