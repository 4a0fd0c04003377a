"""The commands that form a cluster and rotate its CA."""
