//! A process's durable key-value store.

use core::fmt;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;

use super::context::Context;
use crate::timeline::Kind;

/// The timeline shows so many entries of a write, and so many bytes of each key and value.
const ENTRIES_SHOWN_MAX: usize = 4;
const BYTES_SHOWN_MAX: usize = 40;

/// A key-value store that survives the crashes of its process. Clones share the data.
///
/// A write takes up to 6 ms of virtual time. It is durable once it returns. If the process crashes during
/// the write, all or none of it takes effect. Reads take no time.
#[derive(Clone)]
pub struct Store {
    rows: Arc<Mutex<BTreeMap<Bytes, Bytes>>>,
    context: Context,
}

impl Store {
    /// The value of a key.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        let key = key.as_ref();
        self.rows().get(key).cloned()
    }

    /// The entries whose keys start with `prefix`, in key order.
    pub fn scan(&self, prefix: impl AsRef<[u8]>) -> Vec<(Bytes, Bytes)> {
        let prefix = owned(prefix);
        let rows = self.rows();
        let found = rows.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        found.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Sets one key.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.apply(vec![(owned(key), Some(owned(value)))]).await;
    }

    /// Sets several keys atomically.
    pub async fn put_all<K: AsRef<[u8]>, V: AsRef<[u8]>>(
        &self,
        entries: impl IntoIterator<Item = (K, V)>,
    ) {
        let changes = entries.into_iter().map(|(key, value)| (owned(key), Some(owned(value))));
        let changes = changes.collect();
        self.apply(changes).await;
    }

    /// Deletes one key, if it exists.
    pub async fn delete(&self, key: impl AsRef<[u8]>) {
        self.apply(vec![(owned(key), None)]).await;
    }

    pub(super) fn new(context: Context) -> Self {
        Self { rows: Arc::default(), context }
    }

    async fn apply(&self, changes: Vec<(Bytes, Option<Bytes>)>) {
        self.context.count_operation();
        self.context.write_delay().await;
        self.context.record(Kind::Operation, &changes, &describe(&changes));
        for (key, value) in changes {
            match value {
                Some(value) => self.rows().insert(key, value),
                None => self.rows().remove(&key),
            };
        }
        self.context.write_delay().await;
    }

    fn rows(&self) -> MutexGuard<'_, BTreeMap<Bytes, Bytes>> {
        self.rows.lock().expect("nothing panics with the lock")
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.rows().iter()).finish()
    }
}

fn describe(changes: &[(Bytes, Option<Bytes>)]) -> String {
    let shown = |bytes: &Bytes| match bytes.split_at_checked(BYTES_SHOWN_MAX) {
        Some((start, [_, ..])) => format!("{}...", start.escape_ascii()),
        _ => bytes.escape_ascii().to_string(),
    };
    let entries = changes.iter().take(ENTRIES_SHOWN_MAX).map(|(key, value)| match value {
        Some(value) => format!("{} = {}", shown(key), shown(value)),
        None => format!("{} deleted", shown(key)),
    });
    let rest = if changes.len() > ENTRIES_SHOWN_MAX { ", ..." } else { "" };
    format!("stores {}{rest}", entries.collect::<Vec<_>>().join(", "))
}

fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
