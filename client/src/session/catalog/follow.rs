//! Pulls the catalog stream, for the session's own replica or only for its deletions.

use common::catalog::Entry;
use common::internal::CatalogReplica;
use common::{Cx, StreamId, Version};

use super::catalog_work;
use super::state::Extent;
use crate::Error;
use crate::session::ids::{Item, Key};
use crate::session::operation::state::{Operation, Work};
use crate::session::pull::state::{PullFrom, Waiter};
use crate::session::results::Pulled;
use crate::session::state::Session;

impl Session {
    /// Starts to read the catalog again, unless the current extent covers this one.
    pub(super) fn set_catalog_extent(&mut self, cx: &mut Cx<'_>, extent: Extent) {
        self.catalog.replica.through = match (self.catalog.extent, extent) {
            (Extent::Whole, _) | (_, Extent::Nothing) => return,
            (Extent::After(current), Extent::After(start)) if current <= start => return,
            (_, Extent::After(start)) => start,
            (_, Extent::Whole) => Version::ZERO,
        };
        self.catalog.extent = extent;
        if let Some(puller) = self.catalog.puller {
            let want = self.pullers[&puller].want;
            self.close_catalog_puller(cx);
            self.follow_catalog(cx, want);
        }
    }

    pub(super) fn follow_catalog(&mut self, cx: &mut Cx<'_>, want: Version) {
        let puller = self.catalog.puller.unwrap_or_else(|| {
            let from = PullFrom::after(vec![StreamId::CATALOG], self.catalog.replica.through);
            self.insert_puller(cx, from)
        });
        self.catalog.puller = Some(puller);
        self.want_pull(puller, Waiter::Catalog, want);
    }

    /// Prepares for a fork, which has the offset of the first lost record.
    pub(in crate::session) fn recheck_catalog(&mut self) {
        self.catalog.may_be_restored = self.catalog.extent == Extent::Whole;
        if let Some(puller) = self.catalog.puller.and_then(|id| self.pullers.get_mut(&id)) {
            puller.forget_offsets();
        }
    }

    /// Handles the result of a catalog pull, and wakes the calls and pullers that wait for it.
    pub(in crate::session) fn handle_catalog(
        &mut self,
        cx: &mut Cx<'_>,
        result: Result<Pulled, Error>,
    ) {
        if self.catalog.may_be_restored && result.as_ref().is_ok_and(Pulled::has_fork) {
            self.catalog.may_be_restored = false;
            self.catalog.replica = CatalogReplica::default();
            self.catalog.extent = Extent::Nothing;
            return self.set_catalog_extent(cx, Extent::Whole);
        }
        let taken = result.and_then(|pulled| self.take_catalog(&pulled));
        self.wake_start_checks(taken.is_err());
        let is_waiting = |of: &Operation| {
            matches!(&of.work, Work::Catalog(work) if work.read_version.is_some()) && !of.is_asking
        };
        let waiting = self.operations.iter().filter(|(_, operation)| is_waiting(operation));
        let waiting: Vec<Key> = waiting.map(|(key, _)| *key).collect();
        if let Err(error) = taken {
            self.close_catalog_puller(cx);
            for key in waiting {
                let work = catalog_work(&mut self.operations, key);
                // A call with an excerpt has waited only for the sake of the pullers.
                match work.read_version.zip(work.excerpt.as_ref().map(|of| of.through)) {
                    Some((read_version, through)) => {
                        self.catalog.seen = self.catalog.seen.max(through);
                        self.decide_catalog(cx, key, read_version);
                    }
                    None => self.finish_operation(key, Err(error.clone())),
                }
            }
            return self.repeat_lookups(cx);
        }
        self.ready.extend(waiting.into_iter().map(Item::Operation));
        if self.pullers.iter().any(|(id, of)| of.ends_at_deletion && self.is_pulling(*id)) {
            self.follow_deletions(cx);
        }
    }

    fn take_catalog(&mut self, pulled: &Pulled) -> Result<(), Error> {
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                let entry = match self.catalog.extent {
                    Extent::Whole => {
                        self.catalog.replica.apply(batch.version, &delivered.record)?
                    }
                    _ => Entry::from_record(&delivered.record)?,
                };
                if entry.is_deletion() {
                    self.note_deletion(batch.version, entry.stream);
                }
            }
        }
        assert!(pulled.through >= self.catalog.replica.through, "the catalog goes backwards");
        self.catalog.replica.through = pulled.through;
        Ok(())
    }

    fn close_catalog_puller(&mut self, cx: &mut Cx<'_>) {
        if let Some(puller) = self.catalog.puller.take() {
            self.close_puller(cx, puller);
        }
    }
}
