//! The resolver: finds the transactions of a batch whose reads overlap a write after their read version.
#![forbid(unsafe_code)]

pub mod conflict;
pub mod role;
pub mod settle;
pub mod workload;
