//! The rows that a query, a condition or a delete names.

use bytes::Bytes;
use common::message::RowQuery;
use millrace_client::{Range, Result, Table};

use crate::malformed;

#[derive(Clone, Copy)]
pub(crate) enum Selection<'a> {
    Key(&'a Bytes),
    /// A prefix, a beginning and an end. With a prefix, the last two narrow it, to get the next page.
    Range([&'a Option<Bytes>; 3]),
}

impl<'a> Selection<'a> {
    pub(crate) fn new(key: &'a Option<Bytes>, range: [&'a Option<Bytes>; 3]) -> Result<Self> {
        match (key, range) {
            (Some(key), [None, None, None]) => Ok(Self::Key(key)),
            (Some(_), _) => Err(malformed("key cannot be combined with prefix, begin or end")),
            (None, _) => Ok(Self::Range(range)),
        }
    }

    /// In the table's stored keys.
    pub(crate) fn query(self, table: &Table) -> Result<RowQuery> {
        let stream = table.stream();
        let [prefix, begin, end] = match self {
            Self::Key(key) => return Ok(RowQuery::key(&stream.stored_key(key.clone())?)),
            Self::Range(all) => all.map(|of| {
                of.clone().map(|of| stream.stored_bound(of).map(Bytes::from)).transpose()
            }),
        };
        let all = Range::prefix(prefix?.unwrap_or_default()).query()?;
        let begin = all.begin.max(begin?.unwrap_or_default());
        let end = all.end.into_iter().chain(end?).min();
        end.map_or(Range::starting_at(&begin), |end| Range::between(&begin, end)).query()
    }
}
