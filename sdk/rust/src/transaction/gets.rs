//! Reads of single keys, many in one request.

use common::internal::StoredKey;
use common::message::RowQuery;
use futures_util::future::try_join_all;

use super::Transaction;
use crate::{Bytes, Result, Table};

/// Concurrent requests to a node that reads one key in each.
const CONCURRENT_GETS_MAX: usize = 100;

/// How many of the first keys have their values.
struct Progress {
    key_count: usize,
    /// The response had only the request's first key, as from a node before protocol 17.
    is_single: bool,
}

impl Transaction {
    /// Sets each of `values` to the value of its key.
    #[doc(hidden)]
    pub async fn get_stored(
        &self,
        table: &Table,
        keys: &[StoredKey],
        values: &mut [Option<Bytes>],
    ) -> Result<()> {
        assert_eq!(keys.len(), values.len(), "each key has a value");
        let mut done = 0;
        while done < keys.len() {
            let progress = self.get_first(table, &keys[done..], &mut values[done..]).await?;
            done += progress.key_count;
            if progress.is_single && done < keys.len() {
                let end = keys.len().min(done + CONCURRENT_GETS_MAX);
                let each = keys[done..end].chunks(1).zip(values[done..end].chunks_mut(1));
                let gets = each.map(|(key, value)| self.get_first(table, key, value));
                Box::pin(try_join_all(gets)).await?;
                done = end;
            }
        }
        Ok(())
    }

    /// It reads at least one key.
    async fn get_first(
        &self,
        table: &Table,
        keys: &[StoredKey],
        values: &mut [Option<Bytes>],
    ) -> Result<Progress> {
        self.version_for(table).await?;
        let own_count = self.update(|open| {
            let own = keys.iter().map_while(|key| open.buffer.written(&table.stream, key));
            Ok(values.iter_mut().zip(own).map(|(value, own)| *value = own).count())
        })?;
        let [first, further @ ..] = &keys[own_count..] else {
            return Ok(Progress { key_count: own_count, is_single: false });
        };
        let query = RowQuery::keys(first, further.iter().map(|key| &**key));
        loop {
            let (page, version) = self.first_rows(table, &query).await?;
            let end = keys.len().min(own_count + 1 + usize::from(page.further_key_count));
            let mut rows = page.rows.into_iter().peekable();
            let is_accepted = self.update(|open| {
                if !open.accepts(version, self.isolation) {
                    return Ok(false);
                }
                for (key, value) in keys[own_count..end].iter().zip(&mut values[own_count..]) {
                    let stored = rows.next_if(|row| row.key == **key).map(|row| row.value);
                    *value = open.buffer.get(&table.stream, key.clone(), stored, self.isolation);
                }
                Ok(true)
            });
            if is_accepted? {
                return Ok(Progress { key_count: end, is_single: page.further_key_count == 0 });
            }
        }
    }
}
