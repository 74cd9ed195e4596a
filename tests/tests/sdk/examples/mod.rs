//! The programs of sdk/examples on real processes. `scripts/examples` runs the long versions.
#![expect(clippy::print_stdout, reason = "scripts/examples shows the figures")]

mod book;
mod dml;
mod kills;
mod ledger;
mod porcupine;
mod processes;
mod wal;
