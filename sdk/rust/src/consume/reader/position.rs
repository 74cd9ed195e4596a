//! What a consumer stores with its rows, to resume a table reader.

use core::fmt;
use core::str::FromStr;

use crate::{Code, Error, Result, Version};

/// A commit of a [`TableReader`](super::TableReader). Beside the version, it identifies the cluster, the
/// tables and the shard. Store it as its text, which has at most 37 characters. The default is before all
/// rows, and its text is empty.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TablePosition {
    pub(super) version: Version,
    /// See [`TableReaderOptions::selection`](super::TableReaderOptions::selection).
    pub(super) selection: u64,
}

impl TablePosition {
    /// The version of the rows.
    #[must_use]
    pub const fn version(self) -> Version {
        self.version
    }
}

impl fmt::Display for TablePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::default() {
            return Ok(());
        }
        write!(f, "{}-{:016x}", self.version.0, self.selection)
    }
}

impl FromStr for TablePosition {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let parts = text.split_once('-').filter(|(_, selection)| selection.len() == 16);
        let position = parts.and_then(|(version, selection)| {
            let selection = u64::from_str_radix(selection, 16).ok()?;
            Some(Self { version: Version(version.parse().ok()?), selection })
        });
        position.ok_or_else(|| {
            Error::new(Code::Malformed, "the position is not from a commit of a table reader")
        })
    }
}

#[test]
fn the_text_is_frozen_and_a_truncated_one_is_refused() {
    let position = TablePosition { version: Version(7), selection: 255 };
    for (position, text) in [(position, "7-00000000000000ff"), (TablePosition::default(), "")] {
        assert_eq!((position.to_string(), text.parse().ok()), (text.to_owned(), Some(position)));
    }
    assert!(
        ["7", "7-000", "-00000000000000ff"].iter().all(|of| of.parse::<TablePosition>().is_err())
    );
}
