//! How much of a file is in a stream, as it is stored.

use anyhow::{Result, bail};
use common::{Code, Refusal};
use serde::{Deserialize, Serialize};

use super::options::Import;

const FORMAT: u32 = 1;

/// Adds `unchecked`. A finished import returns to format 1, which earlier releases can read.
const UNCHECKED_FORMAT: u32 = 2;

/// How much of a file is in the stream. Stored as JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) format: u32,
    pub(super) first_row: u128,
    pub(super) first_event: Option<u128>,
    /// Tells files with the same first row apart.
    pub(super) ordinal: usize,
    pub(super) path: String,
    pub(super) mapping: Mapping,
    pub(super) prefix: Prefix,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) unchecked: Option<Unchecked>,
}

/// Stored rows that are not yet compared with those of imports that ran at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Unchecked {
    /// The rows of the file before them.
    pub(super) after_rows: u64,
    /// The imported rows of all other files, before the first of them was stored.
    pub(super) other_rows: u64,
}

/// The options that change records but perhaps not their values.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Mapping {
    key: Option<String>,
    put: bool,
    event_time: Option<String>,
}

/// The first rows of a file, by their fingerprints.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Prefix {
    pub(super) rows: u64,
    /// Does not depend on their order, so a file that was sorted after its import is recognized.
    pub(super) sum: u128,
    /// The lowest fingerprint, as a random sample.
    pub(super) least_row: u128,
    pub(super) last_row: u128,
}

impl Position {
    /// The start of a file that continues none of `earlier`.
    pub(super) fn new(
        import: &Import,
        path: String,
        first_row: u128,
        first_event: Option<u128>,
        earlier: &[Self],
    ) -> Self {
        let ordinal = earlier.iter().filter(|old| old.first_row == first_row).count();
        let mapping = Mapping {
            key: import.key.clone(),
            put: import.puts,
            event_time: import.event_time.clone(),
        };
        Self {
            format: FORMAT,
            first_row,
            first_event,
            ordinal,
            path,
            mapping,
            prefix: Prefix::default(),
            unchecked: None,
        }
    }

    pub(super) fn resuming(self, old: &Self) -> Result<Self> {
        if self.mapping != old.mapping {
            let (rows, options) = (old.prefix.rows, serde_json::to_string(&old.mapping)?);
            let detail =
                format!("{rows} of these rows were imported with other options: {options}");
            bail!(Refusal::new(Code::InputChanged, detail));
        }
        Ok(Self { path: self.path, ..old.clone() })
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, Refusal> {
        let is_known = |of: &Self| (FORMAT..=UNCHECKED_FORMAT).contains(&of.format);
        serde_json::from_slice(value).ok().filter(is_known).ok_or_else(|| {
            let detail =
                format!("a record is not an import position of format {UNCHECKED_FORMAT} or older");
            Refusal::new(Code::Unsupported, detail)
        })
    }

    pub(super) const fn set_unchecked(&mut self, unchecked: Option<Unchecked>) {
        self.format = if unchecked.is_some() { UNCHECKED_FORMAT } else { FORMAT };
        self.unchecked = unchecked;
    }

    /// This file's stored prefix, and the other positions with its first row.
    pub(super) fn find_in(&self, mut positions: Vec<Self>) -> (Prefix, Vec<Self>) {
        positions.retain(|of| of.first_row == self.first_row);
        let own = positions.extract_if(.., |of| of.ordinal == self.ordinal).next();
        (own.map(|own| own.prefix).unwrap_or_default(), positions)
    }
}

impl Prefix {
    pub(super) fn push(&mut self, row: u128) {
        self.least_row = if self.rows == 0 { row } else { self.least_row.min(row) };
        self.rows += 1;
        self.sum = self.sum.wrapping_add(row);
        self.last_row = row;
    }

    pub(super) const fn sum_before_last(&self) -> u128 {
        self.sum.wrapping_sub(self.last_row)
    }
}
