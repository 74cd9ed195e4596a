//! Selects the blocks that a scan reads.

use std::collections::BTreeMap;

use common::{StreamId, Version};

use crate::format::object::Scope;

/// For each stream, the versions above the first through the second.
#[derive(Debug, Default)]
pub(crate) struct Ranges(BTreeMap<StreamId, (Version, Version)>);

impl Ranges {
    pub(crate) fn overlap(&self, scope: &Scope) -> bool {
        let has_versions = |(after, through)| scope.overlaps(after, through);
        let streams = &scope.streams;
        if streams.is_exact() && streams.exact.len() < self.0.len() as u64 {
            return streams.exact.iter().any(|stream| has_versions(self.get(StreamId(stream))));
        }
        self.0.iter().any(|(stream, range)| has_versions(*range) && streams.may_have(*stream))
    }

    pub(super) fn get(&self, stream: StreamId) -> (Version, Version) {
        self.0.get(&stream).copied().unwrap_or_default()
    }
}

impl FromIterator<(StreamId, Version, Version)> for Ranges {
    fn from_iter<I: IntoIterator<Item = (StreamId, Version, Version)>>(ranges: I) -> Self {
        let ranges = ranges.into_iter().filter(|(_, after, through)| after < through);
        Self(ranges.map(|(stream, after, through)| (stream, (after, through))).collect())
    }
}
