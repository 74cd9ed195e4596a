"""The cluster, operations and load of the `drill` check."""
