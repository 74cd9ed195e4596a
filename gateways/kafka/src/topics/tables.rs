//! A table is a compacted topic with one partition. The server compacts it, so those configs are fixed.

use std::collections::BTreeMap;

use client::snapshot::TableCompactor;

use super::Settings;
use crate::error::{Kafka, Result, fail};
use crate::state::rows::TopicRow;

const FIXED_CONFIGS: [&str; 9] = [
    "cleanup.policy",
    "delete.retention.ms",
    "max.compaction.lag.ms",
    "min.cleanable.dirty.ratio",
    "min.compaction.lag.ms",
    "retention.bytes",
    "retention.ms",
    "segment.bytes",
    "segment.ms",
];

/// The row of a table whose configs were never altered.
pub(super) fn default_row() -> TopicRow {
    let tombstone_ms = TableCompactor::default().tombstone_retention.as_millis();
    let configs = [
        ("cleanup.policy".to_owned(), "compact".to_owned()),
        ("delete.retention.ms".to_owned(), tombstone_ms.to_string()),
    ];
    TopicRow { configs: configs.into(), ..TopicRow::default() }
}

/// A fixed config may be set to its value or removed, which changes nothing.
pub(super) fn row_with(mut configs: BTreeMap<String, String>) -> Result<TopicRow> {
    let mut row = default_row();
    for name in FIXED_CONFIGS {
        if configs.remove(name).is_some_and(|value| value != Settings(&row.configs).text(name)) {
            return fail(Kafka::PolicyViolation, format!("{name} of a table cannot be changed"));
        }
    }
    row.configs.extend(configs);
    Ok(row)
}
