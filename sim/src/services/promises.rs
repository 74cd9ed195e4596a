//! Which records retention may trim (I38) and must trim (I39), by true time and what clients were told.

use core::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use common::{NodeId, Offset, StreamId, Version};

use crate::clock::{FAST_MS_NS, Moment};
use crate::oracle::{Violation, demand};

#[derive(Debug, Default)]
pub(crate) struct Promises {
    /// Every age limit and lease, and the expiry of abandoned consumers.
    pub(crate) age_ms: u64,
    /// Set by the first such fault. On a full disk, audit records are trimmed with the other streams.
    pub(crate) may_be_full: Cell<bool>,
    /// No later than the current event.
    pub(crate) now: Cell<Moment>,
    pub(crate) streams: RefCell<BTreeMap<StreamId, Promise>>,
    /// A run has at most one.
    pub(crate) has_pause: Cell<bool>,
    /// Whether each enforcer has reported a pause since its start.
    pub(crate) are_paused: RefCell<BTreeMap<NodeId, bool>>,
    /// Once all have, no pass that is still running can trim a stream that gets its rule later.
    pub(crate) paused_since: Cell<Option<Moment>>,
}

/// A stream's retention rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// No cursor and no policy.
    Forever,
    Age,
    /// A size limit of [`Promise::KEPT_COUNT`] values.
    Size,
    Cursor,
    /// A cursor and a Kafka group.
    Group,
    /// A cursor at the start, until its lease expires.
    Lease,
    /// A cursor at the start, until its consumer counts as abandoned.
    Abandoned,
}

/// A stream, from when its rule is acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct Promise {
    pub(crate) name: String,
    pub(crate) rule: Rule,
    /// Before it got the rule.
    pub(crate) began: Moment,
    /// When each append began.
    pub(crate) attempts: Vec<Moment>,
    /// The acknowledged ones.
    pub(crate) records: BTreeMap<Offset, (Version, Moment)>,
    pub(crate) cursor_requested: Version,
    pub(crate) cursor_acknowledged: Version,
    /// When the last acknowledged write of the cursor began.
    pub(crate) renewed: Moment,
    pub(crate) group_offset: Option<Offset>,
    pub(crate) may_be_deleted: bool,
    /// It has lost a record that only a deletion releases.
    pub(crate) is_purged: bool,
}

impl Promises {
    /// Judges a log server's trim. Returns a coverage probe if it has removed a known record.
    pub(crate) fn judge_trim(
        &self,
        stream: StreamId,
        through: Version,
    ) -> Result<Option<&'static str>, Violation> {
        let now = self.now.get();
        let is_old = |since: Moment| now >= since.plus_ns(self.age_ms * FAST_MS_NS);
        let mut streams = self.streams.borrow_mut();
        if stream == StreamId::AUDIT {
            let records = streams.values().flat_map(|of| of.records.values());
            let Some((version, began)) = records.filter(|of| of.0 <= through).max() else {
                return Ok(None);
            };
            demand!(
                "I38.audit",
                is_old(*began) || self.may_be_full.get(),
                "the audit of {version} is trimmed"
            );
            return Ok((!self.may_be_full.get()).then_some("retention.audit"));
        }
        let Some(promise) = streams.get_mut(&stream) else { return Ok(None) };
        let last = promise.records.iter().rfind(|(_, (version, _))| *version <= through);
        let Some((&offset, &(version, began))) = last else { return Ok(None) };
        demand!("I38.paused", !self.is_paused_for(promise), "{stream} loses {offset}: {promise:?}");
        let is_read = version <= promise.cursor_requested;
        let later_count = promise.attempts.len() - 1 - offset.0 as usize;
        let (probe, is_released) = match promise.rule {
            Rule::Forever => ("", false),
            Rule::Age => ("retention.age", is_old(began)),
            Rule::Size => ("retention.size", later_count >= Promise::KEPT_COUNT),
            Rule::Cursor => ("retention.cursor", is_read),
            Rule::Group => (
                "retention.group",
                is_read && promise.group_offset.is_none_or(|next| offset < next),
            ),
            Rule::Lease => ("retention.lease", is_old(promise.renewed)),
            Rule::Abandoned => ("retention.abandoned", is_old(promise.attempts[0])),
        };
        if !is_released && promise.may_be_deleted {
            promise.is_purged = true;
            return Ok(Some("retention.purge"));
        }
        demand!("I38.early", is_released, "{stream} loses {offset} at {now:?}: {promise:?}");
        Ok(Some(probe))
    }

    pub(crate) fn is_paused_for(&self, promise: &Promise) -> bool {
        self.paused_since.get().is_some_and(|since| since < promise.began)
    }

    pub(super) fn group_offsets(&self) -> BTreeMap<StreamId, Offset> {
        let streams = self.streams.borrow();
        streams.iter().filter_map(|(id, of)| Some((*id, of.group_offset?))).collect()
    }
}

impl Promise {
    pub(crate) const KEPT_COUNT: usize = 2;

    pub(crate) fn new(name: String, rule: Rule, began: Moment) -> Self {
        Self {
            name,
            rule,
            began,
            attempts: Vec::new(),
            records: BTreeMap::new(),
            cursor_requested: Version::ZERO,
            cursor_acknowledged: Version::ZERO,
            renewed: began,
            group_offset: (rule == Rule::Group).then_some(Offset::ZERO),
            may_be_deleted: false,
            is_purged: false,
        }
    }

    pub(crate) fn last_version(&self) -> Version {
        self.records.values().next_back().map_or(Version::ZERO, |(version, _)| *version)
    }

    /// The first offset that may stay, once the clients have ended.
    pub(crate) fn first_kept(&self) -> Offset {
        let before = |record: Option<&(Version, Moment)>| {
            record.map_or(Version::ZERO, |of| of.0.minus_saturating(1))
        };
        let through = match self.rule {
            // A consumer's idle time is by wall clocks, which may be far apart.
            Rule::Forever | Rule::Abandoned => Version::ZERO,
            Rule::Age | Rule::Lease => Version::MAX,
            Rule::Cursor | Rule::Group => {
                let unread = self.group_offset.map(|next| self.records.range(..=next).next_back());
                unread
                    .map_or(Version::MAX, |of| before(of.map(|of| of.1)))
                    .min(self.cursor_acknowledged)
            }
            Rule::Size => before(self.records.values().nth_back(Self::KEPT_COUNT - 1)),
        };
        let last = self.records.iter().rfind(|(_, (version, _))| *version <= through);
        last.map_or(Offset::ZERO, |(offset, _)| offset.plus(1))
    }
}
