//! What the ledger's records say in their headers. Earlier releases ignore them, and drop them in a copy.
//!
//! A subscription's position is its *main cursor*. Its other cursors inherit that position, so a checkpoint
//! writes only the main cursor and those of the streams that had records.
//!
//! ```text
//!  main  __prefix/shop.  v90
//!        shop.a          v90   had a record at v85
//!        shop.b          v20   idle since, so it counts as v90
//! ```
//!
//! Once a checkpoint is complete, no stream has a record between its stored and its inherited position.
//! Whoever reads only the stored ones therefore resumes, waits and trims at the same records.

use bytes::{Buf, BufMut, Bytes};

use crate::record::Record;
use crate::{StreamId, Version};

const PURGED_HEADER: &str = "millrace.purged";
const AFTER_TRIM_HEADER: &str = "millrace.after_trim";
/// A big-endian version.
const ACCEPTED_HEADER: &str = "millrace.accepted";
/// Big-endian: flags 1 | main 8 | selection 8 | began 8.
const SUBSCRIPTION_HEADER: &str = "millrace.subscription";
const SUBSCRIPTION_BYTES: usize = 25;
const INHERITS: u8 = 1;
const HAS_PREFIX: u8 = 2;

/// A record without them clears them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CursorTags {
    /// It began after trimmed records, and has not advanced since. Its consumer may not know of them yet.
    pub is_after_trim: bool,
    /// The subscription that has written it.
    pub subscription: Option<SubscriptionId>,
    /// It is at least at that subscription's main cursor.
    pub inherits: bool,
    /// Of a prefix's main cursor: a reader was opened without the records of deleted streams through
    /// this version, so a checkpoint may pass them.
    pub accepted_through: Version,
}

/// Tells the subscriptions of one consumer apart. It outlasts a restart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SubscriptionId {
    /// The stream of its main cursor.
    pub main: StreamId,
    /// Then `main` is the prefix's own stream, and otherwise the first that it reads.
    pub has_prefix: bool,
    /// A hash of the streams that it lists.
    pub selection: u64,
    /// The latest version before that cursor became its own.
    pub began: Version,
}

impl CursorTags {
    /// Ignores a header that it cannot read, as an earlier release would.
    #[must_use]
    pub fn from_record(record: &Record) -> Self {
        let header = |wanted| Some(&record.headers.iter().find(|(name, _)| name == wanted)?.1[..]);
        let accepted = header(ACCEPTED_HEADER).and_then(|mut value| value.try_get_u64().ok());
        let mut tags = Self {
            is_after_trim: header(AFTER_TRIM_HEADER).is_some(),
            accepted_through: Version(accepted.unwrap_or(0)),
            ..Self::default()
        };
        if let Some(mut value) =
            header(SUBSCRIPTION_HEADER).filter(|of| of.len() == SUBSCRIPTION_BYTES)
        {
            let flags = value.get_u8();
            tags.inherits = flags & INHERITS != 0;
            tags.subscription = Some(SubscriptionId {
                main: StreamId(value.get_u64()),
                has_prefix: flags & HAS_PREFIX != 0,
                selection: value.get_u64(),
                began: Version(value.get_u64()),
            });
        }
        tags
    }

    /// The record with these tags.
    #[must_use]
    pub fn add_to(self, mut record: Record) -> Record {
        if self.is_after_trim {
            record.headers.push((AFTER_TRIM_HEADER.into(), Bytes::new()));
        }
        if let Some(SubscriptionId { main, has_prefix, selection, began }) = self.subscription {
            let inherits = if self.inherits { INHERITS } else { 0 };
            let mut value = vec![inherits | if has_prefix { HAS_PREFIX } else { 0 }];
            [main.0, selection, began.0].into_iter().for_each(|number| value.put_u64(number));
            record.headers.push((SUBSCRIPTION_HEADER.into(), value.into()));
        }
        if self.accepted_through > Version::ZERO {
            let value = self.accepted_through.0.to_be_bytes().to_vec();
            record.headers.push((ACCEPTED_HEADER.into(), value.into()));
        }
        record
    }
}

/// Marks the floor of a deleted stream that all replicas have carried out. The ledger then forgets it.
#[must_use]
pub fn last_floor(mut record: Record) -> Record {
    record.headers.push((PURGED_HEADER.into(), Bytes::new()));
    record
}

/// Whether the record comes from [`last_floor`].
#[must_use]
pub fn is_last_floor(record: &Record) -> bool {
    record.headers.iter().any(|(name, _)| name == PURGED_HEADER)
}

#[test]
fn the_headers_are_frozen() {
    let id =
        SubscriptionId { main: StreamId(17), has_prefix: true, selection: 2, began: Version(3) };
    let tags = CursorTags {
        is_after_trim: true,
        subscription: Some(id),
        inherits: true,
        accepted_through: Version(4),
    };
    let mut record = tags.add_to(Record::append(""));
    let value = b"\x03\0\0\0\0\0\0\0\x11\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\x03";
    let expected = [
        ("millrace.after_trim", &b""[..]),
        ("millrace.subscription", value),
        ("millrace.accepted", b"\0\0\0\0\0\0\0\x04"),
    ];
    assert_eq!(record.headers, expected.map(|(name, value)| (name.into(), value.into())));
    assert_eq!(CursorTags::from_record(&record), tags);
    let without_loss = CursorTags { accepted_through: Version::ZERO, ..tags };
    let shorter = without_loss.add_to(Record::append(""));
    assert_eq!(shorter.headers, record.headers[..2]);
    assert_eq!(CursorTags::from_record(&shorter), without_loss);
    assert_eq!(last_floor(Record::append("")).headers, [("millrace.purged".into(), "".into())]);
    record.headers[1].1.truncate(24);
    assert_eq!(CursorTags::from_record(&record).subscription, None);
}
