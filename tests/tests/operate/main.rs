//! What an operator does, on real processes: permissions, certificates, growth, backups and monitoring.
