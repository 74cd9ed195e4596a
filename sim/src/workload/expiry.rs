//! Checks against true simulated time that retention drops no cursor and trims no record early.

use std::collections::{BTreeMap, BTreeSet};

use client::session::Enforced;
use common::{StreamId, Version};

use crate::clock::{FAST_MS_NS, Moment};
use crate::observe::TxnId;

/// The age limit of the streams in [`ExpiryCheck::age_only`].
pub(super) const FIXED_AGE_MS: u64 = 500;

/// When clients asked for commits and renewals.
#[derive(Debug, Default)]
pub(crate) struct ExpiryCheck {
    /// True time of the previous step: before a call that starts now, after the decision of one that ends.
    pub(crate) now: Moment,
    /// Streams whose policy has been [`FIXED_AGE_MS`] alone since before their first cursor.
    pub(super) age_only: BTreeSet<StreamId>,
    submitted: BTreeMap<TxnId, Moment>,
    /// No version was committed before this moment.
    versions: BTreeMap<Version, Moment>,
    trimmed_by_hand: BTreeMap<StreamId, Version>,
    leased_until: BTreeMap<(StreamId, String), Moment>,
}

impl ExpiryCheck {
    pub(super) fn submit(&mut self, txn: TxnId) {
        self.submitted.entry(txn).or_insert(self.now);
    }

    pub(super) fn commit(&mut self, txn: TxnId, version: Version) {
        if let Some(at) = self.submitted.get(&txn) {
            self.versions.insert(version, *at);
        }
    }

    pub(super) fn trim(&mut self, stream: StreamId, through: Version) {
        let known = self.trimmed_by_hand.entry(stream).or_default();
        *known = through.max(*known);
    }

    /// A renewal that was requested at `asked` is acknowledged.
    pub(super) fn renew(&mut self, stream: StreamId, name: &str, asked: Moment, lease_ms: u64) {
        let until = self.leased_until.entry((stream, name.to_owned())).or_default();
        *until = asked.plus_ns(lease_ms * FAST_MS_NS).max(*until);
    }

    /// Describes what an enforcement removed too early, if anything.
    pub(super) fn violation(&self, stream: StreamId, enforced: &Enforced) -> Option<String> {
        let (now, floor) = (self.now, enforced.floor);
        for name in &enforced.dropped {
            let until = self.leased_until.get(&(stream, name.clone()));
            if let Some(until) = until.filter(|until| now < **until) {
                return Some(format!("{name} of {stream} dropped at {now:?}, before {until:?}"));
            }
        }
        let by_hand = self.trimmed_by_hand.get(&stream).copied().unwrap_or_default();
        let (version, at) = self.versions.range(..=floor).next_back()?;
        let is_by_age = self.age_only.contains(&stream) && floor > by_hand;
        (is_by_age && now < at.plus_ns(FIXED_AGE_MS * FAST_MS_NS))
            .then(|| format!("{version} of {stream}, submitted at {at:?}, trimmed at {now:?}"))
    }
}
