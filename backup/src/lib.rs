//! Online backups to a directory or S3.
#![forbid(unsafe_code)]
