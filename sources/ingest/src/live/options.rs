//! The options of a live source.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::filter::TableFilter;
use crate::Source;

/// What to capture, and how.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The source's name and stream prefix.
    pub source: Source,
    /// The format of the records.
    pub format: Format,
    /// With [`Format::Debezium`], wrap each key and value with its Kafka Connect schema.
    pub embeds_schemas: bool,
    /// Create the missing streams as typed tables, or as typed streams without a key.
    pub creates_typed: bool,
    /// The tables to capture.
    pub tables: TableFilter,
    /// Return after catching up, instead of following.
    pub once: bool,
    /// Discard the stored checkpoint, and compare all tables with their streams.
    pub resnapshot: bool,
    /// Do not update the existing rows of a keyed table after its columns change.
    pub ignores_column_changes: bool,
    /// How often to look for new, altered and dropped tables.
    pub catalog_interval: Duration,
}

/// The format of a table's records.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Format {
    /// Puts and deletes of JSON rows; see [`client::row`].
    Rows,
    /// Debezium's JSON envelope.
    Debezium,
}

impl Options {
    /// Follows all tables in [`Format::Rows`].
    #[must_use]
    pub fn new(source: Source) -> Self {
        Self {
            source,
            format: Format::Rows,
            tables: TableFilter::default(),
            creates_typed: false,
            embeds_schemas: false,
            once: false,
            resnapshot: false,
            ignores_column_changes: false,
            catalog_interval: Duration::from_secs(5),
        }
    }
}
