//! What an operator does, on real processes: permissions, certificates, growth, backups and monitoring.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

mod archive;
mod audit;
mod backup;
mod config;
mod deployment;
mod formats;
mod growth;
mod init;
mod minimum;
mod monitoring;
mod permissions;
mod reload;
mod side_matters;
mod transport;
