//! Filters, with which a consumer selects records of its streams.
//!
//! ```text
//! matches = (no key prefix is given, the key begins with any of them, or it is a truncate)
//!       and it has every required header
//!       and its time is in the range, if one is given
//! ```
//!
//! 1. The log server leaves out blocks without a match. The client decodes the records anyway, and drops the
//!    remaining mismatches. Both use this code.
//! 2. Prefixes are sorted, and none is a prefix of another. So a key can match only the last prefix at or
//!    below it, which a binary search finds.

use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

use crate::record::{Record, RecordError, borrowed_records, sections};
use crate::table::{is_owned_truncate, is_truncate};
use crate::{Code, Refusal, TimeRange, WallTime};

/// The maximum number of key prefixes in a filter.
pub const FILTER_PREFIXES_MAX: usize = 256;
/// The maximum number of required headers. Each is searched for in every record.
pub const FILTER_HEADERS_MAX: usize = 16;
/// The maximum total bytes of a filter's prefixes, names and values. They are sent with each pull.
pub const FILTER_BYTES_MAX: usize = 16 << 10;

/// The conditions that a record must match. An empty filter matches every record.
///
/// ```
/// use common::{Filter, record::Record};
///
/// let filter = Filter::new().key_prefix("eu/").key_prefix("us/");
/// assert!(filter.matches(&Record::put("eu/7", "paid")) && filter.matches(&Record::delete("us/1")));
/// assert!(!filter.matches(&Record::append("without a key")));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
pub struct Filter {
    key_prefixes: Vec<Vec<u8>>,
    headers: Vec<WantedHeader>,
    /// Sent as the pull's payload, because the body is frozen.
    #[rkyv(with = rkyv::with::Skip)]
    pub(crate) time_range: Option<TimeRange>,
}

/// A header that a record must have.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Archive, Serialize, Deserialize)]
struct WantedHeader {
    name: Vec<u8>,
    /// `None`: any.
    value: Option<Vec<u8>>,
}

impl WantedHeader {
    fn is(&self, name: &[u8], value: &[u8]) -> bool {
        self.name == name && self.value.as_ref().is_none_or(|wanted| wanted == value)
    }
}

impl Filter {
    /// A filter that matches every record.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a key prefix. A record matches if its key begins with any of the prefixes. A record without a key
    /// matches only the empty prefix, but a truncate matches any, because it deletes every key.
    #[must_use]
    pub fn key_prefix(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        let prefix = prefix.into();
        if !self.has_prefix_of(&prefix) {
            self.key_prefixes.retain(|longer| !longer.starts_with(&prefix));
            let place = self.key_prefixes.partition_point(|other| *other < prefix);
            self.key_prefixes.insert(place, prefix);
        }
        self
    }

    /// Requires a header with this name and value. If a record repeats the name, one match suffices.
    #[must_use]
    pub fn header(mut self, name: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push(WantedHeader { name: name.into(), value: Some(value.into()) });
        self
    }

    /// Requires a header with this name and any value.
    #[must_use]
    pub fn has_header(mut self, name: impl Into<Vec<u8>>) -> Self {
        self.headers.push(WantedHeader { name: name.into(), value: None });
        self
    }

    /// Requires a time in this range. The pull skips blocks that the time index excludes, so the offsets of
    /// its blocks have gaps.
    #[must_use]
    pub const fn within(mut self, range: TimeRange) -> Self {
        self.time_range = Some(range);
        self
    }

    /// See [`Filter::within`].
    #[must_use]
    pub const fn time_range(&self) -> Option<TimeRange> {
        self.time_range
    }

    /// Whether the filter has no conditions.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.key_prefixes.is_empty() && self.headers.is_empty() && self.time_range.is_none()
    }

    /// Whether a record with this commit time matches.
    #[must_use]
    pub fn matches_at(&self, record: &Record, commit_time: WallTime) -> bool {
        self.has_time(record.event_time_us, commit_time) && self.matches(record)
    }

    /// Whether the record's key and headers match. [`Filter::matches_at`] also applies the time range.
    #[must_use]
    pub fn matches(&self, record: &Record) -> bool {
        (self.has_key(&record.key) || is_owned_truncate(record))
            && self
                .headers
                .iter()
                .all(|wanted| record.headers.iter().any(|(name, value)| wanted.is(name, value)))
    }

    /// Whether any record of a block matches. This decompresses a compressed body; see
    /// [`unpacked_bytes`](crate::packed::unpacked_bytes).
    ///
    /// # Errors
    /// [`RecordError`] if the body is malformed, unless a record before the defect matches.
    pub fn matches_any(&self, body: &Bytes) -> Result<bool, RecordError> {
        self.any_record(body, |_| true)
    }

    /// Like [`Filter::matches_any`], but also applies the time range.
    ///
    /// # Errors
    /// As [`Filter::matches_any`].
    pub fn matches_any_at(&self, body: &Bytes, commit_time: WallTime) -> Result<bool, RecordError> {
        self.any_record(body, |event_time_us| self.has_time(event_time_us, commit_time))
    }

    fn any_record(
        &self,
        body: &Bytes,
        has_time: impl Fn(Option<i64>) -> bool,
    ) -> Result<bool, RecordError> {
        for section in sections(body)? {
            for record in borrowed_records(&section.records) {
                let record = record?;
                let has = |wanted: &WantedHeader| {
                    record.headers().any(|(name, value)| wanted.is(name, value))
                };
                if has_time(record.event_time_us)
                    && (self.has_key(record.key) || is_truncate(&record))
                    && self.headers.iter().all(has)
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    fn has_time(&self, event_time_us: Option<i64>, commit_time: WallTime) -> bool {
        self.time_range.is_none_or(|range| range.contains(event_time_us, commit_time))
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.key_prefixes.is_empty() || self.has_prefix_of(key)
    }

    /// Whether `key` begins with one of the prefixes.
    fn has_prefix_of(&self, key: &[u8]) -> bool {
        let place = self.key_prefixes.partition_point(|prefix| prefix[..] <= *key);
        place > 0 && key.starts_with(&self.key_prefixes[place - 1])
    }

    /// Checks the limits, and the order of the prefixes, which may have come from the network.
    ///
    /// # Errors
    /// [`Code::LimitExceeded`] beyond [`FILTER_PREFIXES_MAX`], [`FILTER_HEADERS_MAX`] or
    /// [`FILTER_BYTES_MAX`]; [`Code::Malformed`] if the prefixes are unsorted or one is a prefix of another.
    pub fn check(&self) -> Result<(), Refusal> {
        let of_headers = self
            .headers
            .iter()
            .map(|wanted| wanted.name.len() + wanted.value.as_ref().map_or(0, Vec::len));
        let bytes: usize = self.key_prefixes.iter().map(Vec::len).chain(of_headers).sum();
        let limits = [
            (self.key_prefixes.len(), FILTER_PREFIXES_MAX, "key prefixes"),
            (self.headers.len(), FILTER_HEADERS_MAX, "headers"),
            (bytes, FILTER_BYTES_MAX, "bytes"),
        ];
        if let Some((count, max, what)) = limits.into_iter().find(|(count, max, _)| count > max) {
            let detail = format!("{count} {what} in a filter; the limit is {max}");
            return Err(Refusal::new(Code::LimitExceeded, detail));
        }
        // The extensions of a prefix sort directly after it, so comparing neighbours suffices.
        let is_wrong = |pair: &[Vec<u8>]| pair[0] >= pair[1] || pair[1].starts_with(&pair[0]);
        if self.key_prefixes.windows(2).any(is_wrong) {
            let detail = "key prefixes must be sorted, and none may be a prefix of another";
            return Err(Refusal::new(Code::Malformed, detail));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, BytesMut};
    use proptest::prelude::*;

    use super::*;
    use crate::packed::pack;
    use crate::record::Section;

    fn blob() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0_u8..3, 0..4)
    }

    fn record() -> impl Strategy<Value = Record> {
        (blob(), prop::collection::vec((blob(), blob()), 0..3)).prop_map(|(key, headers)| Record {
            headers: headers.into_iter().map(|(name, value)| (name.into(), value.into())).collect(),
            ..Record::put(key, "value")
        })
    }

    /// A body with a section for each list of records.
    fn body(all: &[Vec<Record>]) -> Bytes {
        let mut body = BytesMut::new();
        for (index, section) in (0..).zip(all) {
            let mut records = BytesMut::new();
            section.iter().for_each(|record| record.encode(&mut records));
            body.put_slice(&Section::header(index, section.len() as u32, records.len()));
            body.put_slice(&records);
        }
        body.freeze()
    }

    #[test]
    fn a_truncate_matches_any_prefix() {
        let filter = Filter::new().key_prefix("eu/");
        for (action, matches) in [("T", true), ("I", false)] {
            let headers = vec![("action".into(), action.into())];
            let record = Record { headers, ..Record::append("{}") };
            assert_eq!(filter.matches(&record), matches);
            assert_eq!(filter.matches_any(&body(&[vec![record]])), Ok(matches));
        }
    }

    #[test]
    fn any_prefix_and_all_headers() {
        let order = |key: &'static str, headers: &[(&'static str, &'static str)]| Record {
            headers: headers
                .iter()
                .map(|(name, value)| ((*name).into(), (*value).into()))
                .collect(),
            ..Record::put(key, "v")
        };
        let filter = Filter::new().key_prefix("eu/").key_prefix("us/").header("kind", "order");
        let filter = filter.has_header("trace");
        let both = [("trace", ""), ("kind", "x"), ("kind", "order")];
        assert!(filter.matches(&order("eu/1", &both)) && filter.matches(&order("us/", &both)));
        assert!(!filter.matches(&order("eu", &both)) && !filter.matches(&order("", &both)));
        assert!(!filter.matches(&order("eu/1", &both[1..])), "no trace");
        assert!(!filter.matches(&order("eu/1", &both[..2])), "another kind");
        assert!(Filter::new().matches(&Record::append("all")));
        assert!(Filter::new().key_prefix("").matches(&Record::append("all")));
    }

    #[test]
    fn limits_and_a_wrong_order_have_names() {
        let code = |filter: &Filter| filter.check().unwrap_err().code();
        let many = |count: usize| {
            (0..count).fold(Filter::new(), |all, at| all.key_prefix(format!("{at:04}")))
        };
        many(FILTER_PREFIXES_MAX).check().unwrap();
        assert_eq!(code(&many(FILTER_PREFIXES_MAX + 1)), Code::LimitExceeded);
        let headers = |count| (0..count).fold(Filter::new(), |all, _| all.has_header("h"));
        headers(FILTER_HEADERS_MAX).check().unwrap();
        assert_eq!(code(&headers(FILTER_HEADERS_MAX + 1)), Code::LimitExceeded);
        let long = |bytes| Filter::new().header(vec![0; 9], vec![0; bytes - 10]).key_prefix("k");
        long(FILTER_BYTES_MAX).check().unwrap();
        assert_eq!(code(&long(FILTER_BYTES_MAX + 1)), Code::LimitExceeded);
        for wrong in [["b", "a"], ["a", "a"], ["a", "ab"]] {
            let key_prefixes = wrong.map(|prefix| prefix.as_bytes().to_vec()).to_vec();
            assert_eq!(code(&Filter { key_prefixes, ..Filter::new() }), Code::Malformed);
        }
    }

    proptest! {
        #[test]
        fn prefixes_are_found_as_by_trying_each(
            prefixes in prop::collection::vec(blob(), 0..8),
            keys in prop::collection::vec(blob(), 1..20),
        ) {
            let filter = prefixes.iter().cloned().fold(Filter::new(), Filter::key_prefix);
            filter.check().unwrap();
            for key in keys {
                let expect =
                    prefixes.is_empty() || prefixes.iter().any(|prefix| key.starts_with(prefix));
                prop_assert_eq!(filter.matches(&Record::put(key, "")), expect);
            }
        }

        #[test]
        fn a_block_is_wanted_when_one_of_its_records_is(
            all in prop::collection::vec(prop::collection::vec(record(), 1..4), 1..4),
            prefix in prop::option::of(blob()),
            name in prop::option::of(blob()),
            value in prop::option::of(blob()),
        ) {
            let mut filter = prefix.into_iter().fold(Filter::new(), Filter::key_prefix);
            filter = match (name, value) {
                (Some(name), Some(value)) => filter.header(name, value),
                (Some(name), None) => filter.has_header(name),
                _ => filter,
            };
            let expect = all.iter().flatten().any(|record| filter.matches(record));
            let body = body(&all);
            prop_assert_eq!(filter.matches_any(&body), Ok(expect));
            if let Some(packed) = pack(&body) {
                prop_assert_eq!(filter.matches_any(&packed), Ok(expect));
            }
        }

        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = Filter::new().has_header("h").matches_any(&bytes.into());
        }
    }
}
