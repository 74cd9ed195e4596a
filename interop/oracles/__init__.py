"""The oracles over all interfaces: `rows` for the check same_rows, and `order` for one_order."""
