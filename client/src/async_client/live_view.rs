//! A view that follows the log by itself.

use common::{StreamId, Version};

use super::Client;
use crate::snapshot::table_reader::{SnapshotSink, TableReader, Update};
use crate::view::ViewLoader;
use crate::{Error, PullFrom, ReadTransaction, RecordRun, View};

/// A [`View`] and the pull that feeds it.
#[derive(Debug)]
pub struct LiveView {
    view: View,
    reader: TableReader,
    client: Client,
}

impl LiveView {
    pub(super) async fn open(client: &Client, mut streams: Vec<StreamId>) -> Result<Self, Error> {
        client.check_open()?;
        streams.sort_unstable();
        streams.dedup();
        let pull_from = |streams, after| PullFrom::after(streams, after).until_deleted();
        let mut reader = TableReader::new(client.handle().clone(), streams, pull_from);
        // Unlike a snapshot, the log has the earlier versions too.
        reader.resume(Version::ZERO).await?;
        Ok(Self { view: View::new(), reader, client: client.clone() })
    }

    /// The view, as far as it has followed the log.
    #[must_use]
    pub const fn view(&self) -> &View {
        &self.view
    }

    /// Drops the values that only reads below `below` would need.
    pub fn prune(&mut self, below: Version) {
        self.view.prune(below);
    }

    /// Follows the log until the view knows everything through `version`. If compaction has
    /// trimmed what comes next, the view is reloaded from snapshots, and earlier versions count as pruned.
    ///
    /// # Errors
    /// As [`Pull::next`](super::Pull::next).
    pub async fn reach(&mut self, version: Version) -> Result<(), Error> {
        while self.view.through() < version {
            // The view has refused a malformed record. Later versions must not hide that gap.
            if self.view.through() < self.reader.through() {
                self.reader.resume(self.view.through()).await?;
            }
            match self.reader.next_or_watermark(version).await? {
                Update::Changes(pulled) => self.view.follow(&pulled.batches, pulled.through)?,
                Update::NeedsLoad => {
                    let mut loader = ViewLoader::default();
                    self.reader.load(&mut loader).await?;
                    self.view = loader.finish(self.reader.through());
                }
            }
        }
        Ok(())
    }

    /// Begins an interactive transaction that sees every commit acknowledged so far.
    ///
    /// # Errors
    /// When there is no read version, or the log can't be followed to it.
    pub async fn begin(&mut self) -> Result<ReadTransaction, Error> {
        let version = self.client.read_version().await?;
        self.reach(version).await?;
        Ok(ReadTransaction::new(version.max(self.view.pruned_below())))
    }
}

impl SnapshotSink for ViewLoader {
    fn begin(&mut self, _through: Version) -> Result<(), Error> {
        *self = Self::default();
        Ok(())
    }

    async fn extend(&mut self, runs: &[RecordRun]) -> Result<(), Error> {
        runs.iter().try_for_each(|run| self.apply(run))
    }
}
