"""Support for the checks that use the Rust and C client libraries."""
