//! `millrace ingest` against a real node: exact values, exactly once, and clear refusals.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

#[cfg(any(feature = "postgres", feature = "mysql", feature = "mariadb"))]
mod databases;
#[cfg(any(feature = "postgres", feature = "mysql", feature = "mariadb"))]
mod dialects;
mod harness;
mod import;
mod keys;
mod live;
mod overlap;
#[cfg(feature = "postgres")]
mod postgres;
mod refusals;
mod resume;
mod values;
