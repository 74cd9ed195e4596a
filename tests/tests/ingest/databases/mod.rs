//! `millrace ingest postgres` and `millrace ingest mysql` against real servers.

mod consumer;
#[cfg(feature = "postgres")]
mod drain;
mod kills;
#[cfg(any(feature = "mysql", feature = "mariadb"))]
mod mysql;
#[cfg(feature = "postgres")]
mod postgres;
mod rig;
mod scenarios;
