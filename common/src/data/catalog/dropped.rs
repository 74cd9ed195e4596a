//! Marks the deletion of a table whose records stay until the subscriptions by prefix have read them.
//!
//! Earlier releases ignore the mark, and purge the table at once.

use bytes::Bytes;

use crate::record::Record;

const HEADER: &str = "millrace.dropped";

/// Adds the mark to a catalog record that deletes a table.
#[must_use]
pub fn mark_dropped(mut deletion: Record) -> Record {
    deletion.headers.push((HEADER.into(), Bytes::new()));
    deletion
}

/// Whether the record comes from [`mark_dropped`].
#[must_use]
pub fn is_dropped(record: &Record) -> bool {
    record.headers.iter().any(|(name, _)| name == HEADER)
}

#[test]
fn the_header_is_frozen_and_leaves_the_entry_as_it_is() {
    use super::{Catalog, Entry, Kind};
    let (mut catalog, id) = (Catalog::default(), crate::StreamId(16));
    catalog.apply(&catalog.creation_of_kind("orders", id, Kind::Table)).unwrap();
    let deletion = catalog.deletion(id).unwrap();
    let marked = mark_dropped(deletion.to_record());
    assert_eq!(marked.headers[1], ("millrace.dropped".into(), Bytes::new()));
    assert_eq!([&marked, &deletion.to_record()].map(is_dropped), [true, false]);
    assert_eq!(Entry::from_record(&marked).unwrap(), deletion);
}
