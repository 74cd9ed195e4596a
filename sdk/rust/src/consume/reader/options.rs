//! What a table reader reads, and from where.

use core::time::Duration;

use common::Refusal;
use xxhash_rust::xxh3::xxh3_64;

use super::TablePosition;
use crate::{Code, Error, Result, Start, SubscribeOptions, Version};

/// On idle tables, the first commit waits for a watermark.
const WATERMARK_INTERVAL: Duration = Duration::from_millis(100);

/// Options of [`Database::read_tables`](crate::Database::read_tables). By default it reads the latest rows,
/// and then each version that changes them.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct TableReaderOptions {
    pub(super) consumer: Option<String>,
    pub(super) position: Option<TablePosition>,
    pub(super) after: Option<Version>,
    pub(super) at: Option<Version>,
    pub(super) has_old_rows: bool,
    pub(super) merges: bool,
    pub(super) stops: bool,
    pub(super) shard: Shard,
    is_remote: bool,
    refusal_of_new: Option<Refusal>,
}

/// The keys of one worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shard {
    index: u32,
    count: u32,
}

impl TableReaderOptions {
    /// The defaults.
    pub fn new() -> Self {
        Self::default()
    }

    /// Resumes after this consumer's last checkpoint, and retains what follows it. The reader then also
    /// follows its tables through replacements and restores, which are errors without a consumer.
    pub fn consumer(self, name: impl Into<String>) -> Self {
        Self { consumer: Some(name.into()), ..self }
    }

    /// Resumes after a commit that the caller has stored with the rows. If that is of another cluster, shard
    /// or set of tables, or a salvage may have lost its rows, every table begins with a reset.
    pub fn resume(self, position: TablePosition) -> Self {
        Self { position: Some(position), ..self }
    }

    /// Gives only the changes after a version, for a caller that does not need the earlier rows.
    pub fn after(self, version: Version) -> Self {
        Self { after: Some(version), ..self }
    }

    /// Begins with the rows at an earlier version, or at the end of the split transaction that it is in. It
    /// fails with [`Code::Trimmed`] if compaction has replaced them, which any cursor before it prevents.
    pub fn at(self, version: Version) -> Self {
        Self { at: Some(version), ..self }
    }

    /// Sets [`RowChange::old_row`](crate::RowChange::old_row). The reader then keeps the tables' rows in a
    /// temporary file, and reads them again when it resumes.
    pub fn old_rows(self) -> Self {
        Self { has_old_rows: true, ..self }
    }

    /// Joins the pending versions into one commit, with only each key's last change.
    pub fn merge(self) -> Self {
        Self { merges: true, ..self }
    }

    /// Ends with the first commit that includes everything before this call, or at the given version.
    pub fn once(self) -> Self {
        Self { stops: true, ..self }
    }

    /// Reads only the keys of worker `index` of `count`, by their hash. Its cursors have a
    /// [name](TableReaderOptions::cursor_name) of their own.
    pub fn shard(self, index: u32, count: u32) -> Self {
        Self { shard: Shard { index, count }, ..self }
    }

    /// For a caller in another process, which advances the cursors itself. With a refusal, it creates none.
    #[doc(hidden)]
    pub fn remote(self, refusal_of_new: Option<Refusal>) -> Self {
        Self { is_remote: true, refusal_of_new, ..self }
    }

    /// The name of the reader's cursors: the consumer's, and for a shard a suffix such as `/0-of-4`.
    #[must_use]
    pub fn cursor_name(&self) -> Option<String> {
        let (consumer, Shard { index, count }) = (self.consumer.as_ref()?, self.shard);
        Some(if count == 1 { consumer.clone() } else { format!("{consumer}/{index}-of-{count}") })
    }

    /// A hash of the log, the shard and the sorted names. Consumers store it, so it must never change.
    pub(super) fn selection(&self, log_id: u64, names: &[String]) -> u64 {
        let Shard { index, count } = self.shard;
        xxh3_64(format!("{log_id} {index} {count} {}", names.join(" ")).as_bytes())
    }

    pub(super) fn check(&self) -> Result<()> {
        let Shard { index, count } = self.shard;
        if index >= count {
            let detail = format!("the shard's index ({index}) must be below its count ({count})");
            return Err(Error::new(Code::Malformed, detail));
        }
        let starts = [self.position.is_some(), self.after.is_some(), self.at.is_some()];
        if starts.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err(Error::new(Code::Malformed, "set only one of resume, after and at"));
        }
        if self.at.is_some() && self.consumer.is_some() {
            let detail =
                "at cannot be combined with a consumer: read once at that version, and then resume";
            return Err(Error::new(Code::Malformed, detail));
        }
        Ok(())
    }

    /// Whether it begins with all rows, whatever a cursor says.
    pub(super) fn starts_empty(&self) -> bool {
        self.after.map_or(self.consumer.is_none(), |after| after == Version::ZERO)
    }

    pub(super) fn for_subscription(&self, latest: Version) -> SubscribeOptions {
        let mut options = SubscribeOptions::new().annotate().watermarks(WATERMARK_INTERVAL);
        options.is_remote = self.is_remote;
        let options = options.refuse_new_cursors(self.refusal_of_new.clone());
        match (self.at, self.after, &self.consumer) {
            (Some(version), ..) => options.start(Start::After(version)).with_rows(),
            (_, after, Some(_)) => {
                options.start(after.map_or(Start::Oldest, Start::After)).deliver_resets()
            }
            (_, Some(after), None) if after > Version::ZERO => options.start(Start::After(after)),
            // The oldest records may be trimmed at any moment, but compaction leaves the newest snapshot.
            _ => options.start(Start::After(latest)).with_rows(),
        }
    }
}

impl Shard {
    /// Workers store their rows by this hash, so it must never change.
    pub(super) fn has(self, key: &[u8]) -> bool {
        self.count == 1 || xxh3_64(key) % u64::from(self.count) == u64::from(self.index)
    }
}

impl Default for Shard {
    fn default() -> Self {
        Self { index: 0, count: 1 }
    }
}

#[test]
fn the_hashes_of_keys_and_selections_are_frozen() {
    let names = ["a".to_owned(), "b".to_owned()];
    assert_eq!(TableReaderOptions::new().shard(1, 2).selection(9, &names), xxh3_64(b"9 1 2 a b"));
    let shard_of =
        |key: &str| (0..7).position(|index| Shard { index, count: 7 }.has(key.as_bytes()));
    assert_eq!(["", "[1]", "[2]"].map(shard_of), [4, 4, 0].map(Some));
}
