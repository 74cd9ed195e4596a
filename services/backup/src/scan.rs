//! Reads the blocks of a chain from its start through one version.

use common::Version;
use common::archive::ArchivedBlock;

use crate::replay::Replay;
use crate::{Batch, Chain, Error, Gap, Manifest, Result};

pub(crate) struct Scan {
    chain: Chain,
    replay: Replay,
    /// The number of the backup that has `through`.
    backup: u64,
    through: Version,
}

pub(crate) enum Scanned {
    /// Those of the backup that begins.
    Gaps(Vec<Gap>),
    /// Those of one object. The last object may have later versions too.
    Blocks(Vec<ArchivedBlock>),
    /// An object is missing or damaged. It had no version above `through`.
    Lost {
        error: Error,
        through: Version,
    },
    End,
}

impl Scan {
    pub(crate) fn new(chain: &Chain, backup: u64, through: Version) -> Self {
        Self {
            chain: chain.restart(),
            replay: Replay::new(&chain.target, through),
            backup,
            through,
        }
    }

    pub(crate) fn restart(&self) -> Self {
        Self::new(&self.chain, self.backup, self.through)
    }

    /// Continues after a lost object. Otherwise it is read again.
    pub(crate) fn skip(&mut self) {
        self.replay.skip_object();
    }

    pub(crate) async fn next(&mut self) -> Result<Scanned> {
        match self.chain.conflict_if_pruned(self.replay.next().await).await {
            Ok(Some(batches)) => {
                Ok(Scanned::Blocks(batches.into_iter().flat_map(Batch::into_blocks).collect()))
            }
            Ok(None) if self.replay.manifest.number == self.backup => Ok(Scanned::End),
            Ok(None) => {
                let missing = || Error::missing(&Manifest::name(self.backup));
                self.replay.begin(self.chain.next().await?.ok_or_else(missing)?);
                Ok(Scanned::Gaps(self.replay.manifest.gaps.clone()))
            }
            Err(error) if error.is_lost() => match self.replay.object_end() {
                Some(through) => Ok(Scanned::Lost { error, through }),
                None => Err(error),
            },
            Err(error) => Err(error),
        }
    }
}
