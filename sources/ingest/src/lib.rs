//! Exactly-once ingestion of database changes. The upstream position commits together with the data.
//!
//! ```text
//! files, stdin --input--> lines --wal2json--> change::UpstreamTransaction      reader thread
//!                                                |  resume: skip what the log already has
//!                                                v
//!           cluster <--ingester-- records <--encode-- writer: retries          async task
//! ```
//!
//! [`capture::ingest`] runs that for wal2json, and [`live`] reads from a running database instead.
//! [`Ingester`] is the low-level interface: it resumes by ordinal and leaves retries to its caller.
#![forbid(unsafe_code)]

pub mod capture;
mod change;
mod checkpoint;
mod encode;
mod fingerprint;
mod follow;
mod gtid;
mod history;
mod identity;
pub mod import;
mod ingester;
pub mod input;
mod key;
mod keyed;
mod layout;
mod lines;
pub mod live;
mod lsn;
mod overlap;
mod pipeline;
mod position;
mod resume;
mod retry;
mod runtime;
mod sources;
mod streams;
mod table;
pub mod wal2json;
mod writer;

pub use ingester::{Ingester, Source};
pub use position::{parse_position, position_stream};
pub use streams::ensure_stream;
pub use table::Table;
