//! Several nodes in real processes: elections, joins, replacements, block repair and disaster recovery.
#![expect(clippy::unwrap_used, reason = "whatever goes wrong fails the test")]

mod balance;
mod block_repair;
mod join;
mod recover;
mod replacement;
mod serving;
