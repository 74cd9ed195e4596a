//! What an operator does, on real processes: permissions, certificates, growth, backups and monitoring.

mod archive;
mod audit;
mod backup;
mod config;
mod deployment;
mod formats;
mod growth;
mod init;
mod kafka_zones;
mod minimum;
mod monitoring;
mod permissions;
mod reload;
mod renewal;
mod replacement;
mod side_matters;
mod transport;
