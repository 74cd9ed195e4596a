//! The stored position of a source: a JSON object under the key `position` in the stream `ingest/SOURCE`.
//!
//! ```text
//! format 1  {"ordinal":2,"xid":740}
//! format 2  {"format":2,"ordinal":2,"xid":740,"lsn":"0/15AB780","first_lsn":"0/15AB6D0","time_us":..}
//!           {"format":2,"ordinal":2,"xid":740,"fingerprint":"..","first_fingerprint":"..","chained":2}
//! format 3  {"format":3,"ordinal":2,"xid":0,"checkpoint":{"at":{"lsn":"0/15AB780"},"last":..,"part":..}}
//! ```
//!
//! Format 2 only adds keys, so readers of format 1 can parse it. Format 3 is for live sources, whose ordinal
//! counts commits. Format 4 adds optional keys to the checkpoint and to the source's table states.

use anyhow::{Context, Result};
use common::{Code, Refusal};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::checkpoint::Checkpoint;
use crate::lsn::Lsn;

/// The format of a live source's position, and the newest one.
pub(crate) const LIVE_FORMAT: u32 = 4;
/// The format of a capture's position.
pub(crate) const FORMAT: u32 = 2;

/// The gaps in a stored position. Every commit carries them.
const GAPS_MAX: usize = 8;
/// How the names of all sources' streams begin.
pub(crate) const STREAM_PREFIX: &str = "ingest/";

/// The LSNs before and after a break in the input: the start of a file, or of a run. Transactions between
/// them were not ingested.
pub(crate) type Gap = (Lsn, Lsn);

/// Begins the gap that stands for all those that the history has dropped.
pub(crate) const FORGOTTEN: Lsn = Lsn(0);

/// The name of the stream that stores a source's position.
#[must_use]
pub fn position_stream(source: &str) -> String {
    format!("{STREAM_PREFIX}{source}")
}

/// The ordinal in a position record's value.
///
/// # Errors
/// When the value is not a position.
pub fn parse_position(value: &[u8]) -> Result<u64> {
    let value: Value = serde_json::from_slice(value).context("invalid position record")?;
    value["ordinal"].as_u64().context("the position record has no ordinal")
}

/// The last upstream transaction in the log. The default is the position of a new source.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Position {
    /// Absent in format 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) format: Option<u32>,
    /// Transactions read so far, including empty and repeated ones.
    pub(crate) ordinal: u64,
    #[serde(default)]
    pub(crate) xid: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lsn: Option<Lsn>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_lsn: Option<Lsn>,
    /// The latest gaps, in order. Earlier ones are in the source's history.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) gaps: Vec<Gap>,
    /// The latest commit time so far.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) time_us: Option<i64>,
    /// Without LSNs: a hash chain over all transactions so far, except repeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fingerprint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) first_fingerprint: Option<String>,
    /// The number of transactions in that chain. If absent, it is `ordinal`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) chained: Option<u64>,
    /// The source began in format 1, and keeps the stream names it had then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) upgraded: bool,
    /// The source was started with plain stream names for schemas with a dot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dotted_names: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) checkpoint: Option<Checkpoint>,
}

impl Position {
    pub(crate) fn decode(value: &[u8]) -> Result<Self, Refusal> {
        let position: Self = serde_json::from_slice(value).map_err(|error| {
            Refusal::new(Code::Malformed, format!("invalid position record: {error}"))
        })?;
        if let Some(format) = position.format.filter(|format| *format > LIVE_FORMAT) {
            let detail =
                format!("the position has format {format}; this build reads up to {LIVE_FORMAT}");
            return Err(Refusal::new(Code::Unsupported, detail));
        }
        Ok(position)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("a struct of numbers and strings serializes")
    }

    /// Removes the oldest gaps beyond the limit.
    pub(crate) fn take_excess_gaps(&mut self) -> Vec<Gap> {
        self.gaps.drain(..self.gaps.len().saturating_sub(GAPS_MAX)).collect()
    }

    pub(crate) fn chain_length(&self) -> u64 {
        self.chained.unwrap_or(self.ordinal)
    }

    pub(crate) const fn began_in_format_1(&self) -> bool {
        self.upgraded || (self.format.is_none() && self.ordinal > 0)
    }
}
