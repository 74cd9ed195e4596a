//! Finds the stored rows of many keys.

use millrace_client::gateway::StoredKey;
use millrace_client::{Bytes, Range, Table, Transaction};

use crate::error::Result;

/// From this many keys on, a scan of one row may show that none of them exists.
const SCANNED_KEYS_MIN: usize = 32;
/// From this many on, the scan may also return the rows between them.
const DENSE_KEYS_MIN: usize = 1000;
const PAGE_ROWS_MIN: usize = 256;
const PAGE_ROWS_MAX: usize = 16_384;
/// Reading a key by itself costs as much as scanning so many rows.
const ROWS_PER_KEY: usize = 4;

/// Ascending, and without the empty key that stands for one with a NULL.
pub(crate) fn distinct(keys: &[StoredKey]) -> Vec<&StoredKey> {
    let mut sorted = Vec::from_iter(keys.iter().filter(|key| !key.is_empty()));
    sorted.sort_unstable();
    sorted.dedup();
    sorted
}

/// `keys` ascend. It scans for as long as they are dense, which also needs few conflict ranges.
pub(super) async fn stored_rows(
    tx: &Transaction,
    table: &Table,
    mut keys: &[&StoredKey],
) -> Result<Vec<(StoredKey, Bytes)>> {
    let mut found = Vec::new();
    let mut page_rows = if keys.len() < DENSE_KEYS_MIN { 1 } else { PAGE_ROWS_MIN };
    while let [first, .., last] = keys
        && keys.len() >= SCANNED_KEYS_MIN
    {
        // Stored values are terminated, so no key continues another.
        let range = Range::starting_at(&first[..]).through_prefix(&last[..]).limit(page_rows);
        let page = tx.scan_stored(table, &range).await?;
        let end = page.get(page_rows - 1).map(|(key, _)| key);
        let count = end.map_or(keys.len(), |end| keys.partition_point(|key| key[..] <= end[..]));
        let covered = keys.split_off(..count).expect("it has counted them");
        for (key, json) in page {
            let index = covered.binary_search_by(|of| of[..].cmp(&key[..]));
            found.extend(index.ok().map(|index| (covered[index].clone(), json)));
        }
        if page_rows == 1 || count * ROWS_PER_KEY < page_rows {
            break;
        }
        page_rows = PAGE_ROWS_MAX.min(4 * page_rows).min(ROWS_PER_KEY * keys.len());
    }
    let keys = Vec::from_iter(keys.iter().copied().cloned());
    let mut values = vec![None; keys.len()];
    tx.get_stored(table, &keys, &mut values).await?;
    found.extend(keys.into_iter().zip(values).filter_map(|(key, json)| Some((key, json?))));
    Ok(found)
}
