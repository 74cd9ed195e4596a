//! Refuses a consumer that takes no resets, if a restore may have lost its cursors on tables (I42).

use std::collections::BTreeMap;

use client::internal::{Rollback, is_temporary_cursor};
use common::catalog::Kind;
use common::internal::Selector;

use super::OnReset;
use crate::consume::cursors::{Cursors, Stored};
use crate::{Code, Result, StreamId};

impl Cursors {
    pub(in crate::consume) fn needs_admission(&self) -> bool {
        !self.name().is_empty()
            && self.on_reset == OnReset::Fail
            && !is_temporary_cursor(self.name(), self.new_lease.ms, self.new_lease.expiry)
    }

    /// Call it before the consumer gets cursors on these streams, if it has none on another table. Returns
    /// whether later tables need no check.
    pub(in crate::consume) async fn check_new_streams(&self, streams: &[StreamId]) -> Result<bool> {
        let db = &self.db;
        let Some(rollback) = db.retrying(|| Rollback::find(&db.0.session)).await? else {
            return Ok(true);
        };
        let catalog = db.look_up(streams.iter().copied().map(Selector::Id).collect()).await?;
        let tables = streams.iter().copied().filter(|id| catalog.kind(*id) == Some(Kind::Table));
        let tables = Vec::from_iter(tables.filter_map(|id| Some((id, catalog.name(id)?))));
        self.check_admitted(rollback, &self.stored().await?, &tables).await?;
        Ok(!tables.is_empty())
    }

    /// For a consumer of only plain streams under `prefix`. It continues, although nothing shows that a
    /// restore has lost no table there.
    pub(in crate::consume) async fn warning_of_lost_tables(
        &self,
        prefix: &str,
    ) -> Result<Option<String>> {
        let db = &self.db;
        let Some(rollback) = db.retrying(|| Rollback::find(&db.0.session)).await? else {
            return Ok(None);
        };
        let check = || rollback.check_first_cursors(&db.0.session, self.name(), &[], prefix);
        match db.retrying(check).await {
            Err(error) if error.code() == Code::AbandonedVersion => Ok(Some(format!(
                "a restore or salvage may have lost a table under the prefix {prefix:?}. If consumer {:?} \
                 has read one, discard its rows. Then run `millrace cluster accept-restore --new-consumer` \
                 with its name",
                self.name()
            ))),
            checked => checked.map(|()| None),
        }
    }

    /// `sources` are its tables, or the stream (zero if it has none) of a prefix that matches nothing.
    pub(super) async fn check_admitted(
        &self,
        rollback: Rollback,
        stored: &BTreeMap<StreamId, Stored>,
        sources: &[(StreamId, &str)],
    ) -> Result<()> {
        let ids = Vec::from_iter(sources.iter().map(|(id, _)| *id));
        let mut own = ids.iter().filter_map(|id| stored.get(id));
        let has_started = own.any(|of| of.position.is_some() && !of.is_restored(rollback));
        let Some((_, name)) = sources.first().filter(|_| !has_started) else { return Ok(()) };
        let session = &self.db.0.session;
        self.db.retrying(|| rollback.check_first_cursors(session, self.name(), &ids, name)).await
    }
}
