//! Tests the session against a fake cluster, with scripted cases and with seeded random runs.

mod costs;
mod fake;
mod leader;
mod pulls;
mod random;
mod retention;
mod retries;
mod rows;
mod scripted;
mod shell;
mod table_reader;
