//! `millrace ingest` against a real node: exact values, exactly once, and clear refusals.

mod databases;
mod dialects;
pub(crate) mod harness;
mod import;
mod keys;
mod live;
mod overlap;
mod postgres;
mod refusals;
mod resume;
mod values;
