//! Finds the streams of a large subscription by prefix that have new records, so that it pulls only those.

use std::collections::BTreeSet;

use client::PullFrom;
use client::handle::Reader;

use super::follower::Starts;
use crate::{Code, Database, Result, StreamId, Version};

#[derive(Debug)]
pub(super) struct Changes {
    prefix: String,
    /// The streams that are read whatever their names.
    listed: Vec<StreamId>,
    reader: Option<Reader>,
    /// The reader's position.
    through: Version,
}

impl Changes {
    pub(super) fn new(prefix: String, listed: BTreeSet<StreamId>) -> Self {
        let listed = listed.into_iter().chain([StreamId::CATALOG]).collect();
        Self { prefix, listed, reader: None, through: Version::ZERO }
    }

    /// Waits for records after `after`, or for `want`. Returns a later version, and those of `starts` that
    /// may have records through it; `None` if the cluster cannot tell. Dropping the future loses nothing.
    pub(super) async fn next(
        &mut self,
        db: &Database,
        starts: &Starts,
        (after, want): (Version, Version),
    ) -> Result<Option<(Version, BTreeSet<StreamId>)>> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => {
                let from = PullFrom::after(self.listed.clone(), after).changes(self.prefix.clone());
                self.reader.insert(db.0.session.reader(from).await?)
            }
        };
        while self.through <= after {
            self.through = match reader.next(want).await {
                Ok(pulled) => pulled.through,
                // A principal may have a grant for each stream, and none for the prefix.
                Err(error)
                    if [Code::Unsupported, Code::PermissionDenied, Code::Malformed]
                        .contains(&error.code()) =>
                {
                    return Ok(None);
                }
                Err(error) => return Err(error.into()),
            };
        }
        let changed = match reader.changes(after).await? {
            Some(changed) => changed.into_iter().filter(|id| starts.contains_key(id)).collect(),
            None => described(db, starts, (after, self.through)).await?,
        };
        Ok(Some((self.through, changed)))
    }
}

/// The streams with records after their starts and after `after`. Like a pull, it outlasts an outage.
async fn described(
    db: &Database,
    starts: &Starts,
    (after, through): (Version, Version),
) -> Result<BTreeSet<StreamId>> {
    let streams = Vec::from_iter(starts.keys().copied());
    loop {
        match db.describe_all(&streams, through).await {
            Err(error) if error.is_retryable() => {}
            states => {
                let changed = states?
                    .into_iter()
                    .filter(|of| of.last_version > after.max(starts[&of.stream]));
                return Ok(changed.map(|of| of.stream).collect());
            }
        }
    }
}
