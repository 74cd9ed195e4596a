//! Converts a table's keys between the form that users write and the one that the log stores.
//!
//! Only a [`KeyCodec`] makes a [`StoredKey`] of a user's key, and the SDK writes rows by stored keys. So code
//! that forgets to convert one does not compile.

use core::ops::Deref;

use bytes::Bytes;

use super::catalog::{Catalog, Kind};
use super::change;
use super::schema::{Schema, key};
use super::table::conflict_key;
use crate::record::Record;
use crate::{Refusal, StreamId};

/// Of one stream. Only a typed table has [two forms](key); the default keeps keys as they are.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyCodec<'a>(Option<&'a Schema>);

/// A key, or the bound of a range, as its table stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoredKey(Bytes);

#[doc(hidden)]
impl Catalog {
    pub fn codec(&self, stream: StreamId) -> KeyCodec<'_> {
        KeyCodec::new(self.kind(stream).unwrap_or_default(), self.schema(stream).map(|of| &**of))
    }
}

impl<'a> KeyCodec<'a> {
    /// From a stream's catalog entry.
    #[must_use]
    pub fn new(kind: Kind, schema: Option<&'a Schema>) -> Self {
        Self(schema.filter(|of| of.is_typed && kind == Kind::Table))
    }

    /// For a stream that is known to be a table.
    #[must_use]
    pub fn of_table(schema: Option<&'a Schema>) -> Self {
        Self::new(Kind::Table, schema)
    }

    /// Whether the two forms differ.
    #[must_use]
    pub const fn is_typed(self) -> bool {
        self.0.is_some()
    }

    /// Converts a whole key. One that is stored already stays.
    pub fn store(self, key: Bytes) -> Result<StoredKey, Refusal> {
        let Some(schema) = self.0 else { return Ok(StoredKey(key)) };
        schema.stored_key(&key).map(StoredKey)
    }

    /// Converts the bound of a range, which may have only the key's first values.
    pub fn store_bound(self, bound: Bytes) -> Result<StoredKey, Refusal> {
        let Some(schema) = self.0 else { return Ok(StoredKey(bound)) };
        schema.stored_bound(&bound).map(StoredKey)
    }

    /// A stored key as users see it. Any other bytes stay, such as the empty key of a truncate.
    #[must_use]
    pub fn show(self, stored: Bytes) -> Bytes {
        self.show_if_typed(&stored).unwrap_or(stored)
    }

    /// Like [`KeyCodec::show`], for a borrowed key.
    #[must_use]
    pub fn show_if_typed(self, stored: &[u8]) -> Option<Bytes> {
        self.0.map(|_| key::to_json(stored))
    }
}

impl StoredKey {
    /// A key that is in its stored form already, such as that of a record or a row.
    #[must_use]
    pub const fn from_cluster(key: Bytes) -> Self {
        Self(key)
    }

    /// Of its row in this table.
    #[must_use]
    pub fn conflict_key(&self, table: StreamId) -> Vec<u8> {
        conflict_key(table, &self.0)
    }

    /// The record that sets its row, or deletes it.
    #[must_use]
    pub fn record(self, row: Option<Bytes>) -> Record {
        match row {
            Some(row) => Record::put(self.0, row),
            None => Record::delete(self.0),
        }
    }

    /// The record that sets its row for a limited time.
    #[must_use]
    pub fn record_with_ttl(self, row: Bytes, ttl_ms: u64) -> Record {
        change::put_with_ttl(self.0, row, ttl_ms)
    }
}

impl Deref for StoredKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl From<StoredKey> for Bytes {
    fn from(key: StoredKey) -> Self {
        key.0
    }
}

#[test]
fn only_a_typed_table_converts_its_keys() {
    let described = "k int primary key".parse::<Schema>().unwrap();
    let typed = Schema { is_typed: true, ..described.clone() };
    for (kind, schema, stored, shown) in [
        (Kind::Table, Some(&typed), &b"\x15\x80\0\0\x017\0"[..], "[7]"),
        (Kind::Table, Some(&described), b"[ 7]", "[ 7]"),
        (Kind::Table, None, b"[ 7]", "[ 7]"),
        (Kind::Plain, Some(&typed), b"[ 7]", "[ 7]"),
    ] {
        let codec = KeyCodec::new(kind, schema);
        let key = codec.store("[ 7]".into()).unwrap();
        assert_eq!((&*key, codec.show(key.clone().into())), (stored, shown.into()));
        assert_eq!(codec.store(key.clone().into()), Ok(key));
    }
}
