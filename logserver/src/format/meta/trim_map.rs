//! The last trim of each stream, compressed.

use common::StreamId;

use super::StreamTrim;
use crate::format::packed::{PackedMap, Row};

/// The columns are `through`, `first_offset` and `last_gone`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct TrimMap(pub(super) PackedMap<3>);

impl TrimMap {
    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, stream: StreamId) -> Option<StreamTrim> {
        self.0.get(stream).map(|columns| trim_of((stream, columns)))
    }

    /// Ascending by stream.
    pub(crate) fn iter(&self) -> impl Iterator<Item = StreamTrim> {
        self.0.iter().map(trim_of)
    }

    /// Adds or replaces trims.
    pub(crate) fn extend(&mut self, trims: impl IntoIterator<Item = StreamTrim>) {
        self.0.extend(trims.into_iter().map(|trim| row_of(&trim)));
    }
}

const fn row_of(trim: &StreamTrim) -> Row<3> {
    let [_, columns @ ..] = trim.to_words();
    (trim.stream, columns)
}

const fn trim_of((stream, [through, first_offset, last_gone]): Row<3>) -> StreamTrim {
    StreamTrim::from_words([stream.0, through, first_offset, last_gone])
}
