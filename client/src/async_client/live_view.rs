//! A view that follows the log by itself.

use common::{Code, StreamId, Version};

use super::{Client, Pull};
use crate::view::ViewLoader;
use crate::{Error, ReadTransaction, View, snapshot};

/// A [`View`] and the pull that feeds it.
#[derive(Debug)]
pub struct LiveView {
    view: View,
    pull: Pull,
    streams: Vec<StreamId>,
}

impl LiveView {
    pub(super) async fn open(client: &Client, mut streams: Vec<StreamId>) -> Result<Self, Error> {
        streams.sort_unstable();
        streams.dedup();
        Ok(Self {
            view: View::new(),
            pull: client.pull(streams.clone(), Version::ZERO).await?,
            streams,
        })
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
    /// As [`Pull::next`].
    pub async fn reach(&mut self, version: Version) -> Result<(), Error> {
        while self.view.through() < version {
            match self.pull.next_until(version).await {
                Ok(pulled) => self.view.follow(&pulled.batches, pulled.through)?,
                Err(error) if error.code() == Code::Trimmed => self.reload(error).await?,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn reload(&mut self, trimmed: Error) -> Result<(), Error> {
        let client = self.pull.client();
        let (loader, through) =
            snapshot::load(client.handle(), &self.streams, ViewLoader::apply).await?;
        if through <= self.view.through() {
            return Err(trimmed);
        }
        self.pull = client.pull(self.streams.clone(), through).await?;
        self.view = loader.finish(through);
        Ok(())
    }

    /// Begins an interactive transaction that sees every commit acknowledged so far.
    ///
    /// # Errors
    /// When there is no read version, or the log can't be followed to it.
    pub async fn begin(&mut self) -> Result<ReadTransaction, Error> {
        let client: Client = self.pull.client().clone();
        let version = client.read_version().await?;
        self.reach(version).await?;
        Ok(ReadTransaction::new(version.max(self.view.pruned_below())))
    }
}
