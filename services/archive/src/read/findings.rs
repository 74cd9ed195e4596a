//! The depth and the results of checks for missing or damaged objects.

use std::collections::VecDeque;

use common::{StreamId, Version};

use crate::Error;

/// The errors of objects that were found missing or damaged, in the order in which to check them again.
#[derive(Default)]
pub(super) struct Findings(pub(super) VecDeque<Error>);

/// How much of an object a check reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Depth {
    /// Finds objects that are missing or cut off.
    Directory,
    Blocks,
}

/// The result of a check of one span.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// Its last version.
    pub through: Version,
    /// The number of its objects.
    pub objects: u64,
    /// Their size.
    pub bytes: u64,
    /// The first error of each object that has one.
    pub damage: Vec<Error>,
}

impl Checked {
    /// The streams that one of its errors affects, as far as the index knows them.
    #[must_use]
    pub fn streams_of(error: &Error) -> Vec<StreamId> {
        error.scope.iter().flat_map(|scope| &scope.streams.exact).map(StreamId).collect()
    }
}
