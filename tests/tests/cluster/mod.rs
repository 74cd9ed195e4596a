//! Several nodes in real processes: elections, joins, replacements, block repair and disaster recovery.

mod balance;
mod block_repair;
mod identity;
mod join;
mod recover;
mod replacement;
mod serving;
mod turnover;
