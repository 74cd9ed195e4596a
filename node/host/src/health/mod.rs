//! The cluster's health as one node sees it: the verdict, events for the log, and recent throughput.
//!
//! ```text
//!  own status ------------------.                .--> Health   status, metrics, page
//!                                +--> Overview --+--> Events   the log
//!  linked nodes ----> summary --'                '--> History  the page's plots
//! ```
//!
//! Nothing here reads a clock or does I/O; `host::monitor` does that.

mod events;
mod history;
#[cfg(test)]
mod tests;

pub(crate) use node::internal::Overview;

pub(crate) use self::events::Events;
pub(crate) use self::history::{History, Sample};
