//! A consumer's second pull, with a filter: it must give what the first one gives, and nothing of it that is
//! not wanted.
//!
//! ```text
//!  whole pull  --> [ judge each record by hand ] --> expected --.
//!                                                               |-- equal, block by block
//!  filtered pull ------------------------------------> found ---'
//! ```
//!
//! The filtered pull follows the whole one, until its watermark reaches the same version. Blocks without
//! matching records are compared too, by their offsets (I12).
//!
//! A pull with a time range may skip such blocks. It lags on purpose, so that it reads segments that have
//! been sealed, copied or reopened in the meantime.

use core::ops::Range;
use std::collections::VecDeque;

use client::session::{PullFrom, Pulled, PullerId, Session};
use client::{Delivered, Error};
use common::record::Record;
use common::{Cx, Filter, Offset, Prng, StreamId, TimeKind, TimeRange, Version, WallTime};

use super::plan::{EVENT_PREFIX, SHADE, SHADES, event_time_us};
use super::writer::{ACCOUNT_PREFIX, LIST_PREFIX};

/// What the filter asks for, in the plainest form: the judge of the product's own.
#[derive(Clone, Debug, Default)]
struct Wanted {
    prefixes: Vec<Vec<u8>>,
    has_shade: bool,
    shade: Option<u8>,
    times: Option<(TimeKind, Range<i64>)>,
}

impl Wanted {
    fn draw(rng: &mut Prng, now: WallTime) -> Self {
        let mut wanted = Self::default();
        if rng.chance(1, 2) {
            wanted.times = Some(draw_times(rng, now));
            if rng.chance(3, 4) {
                return wanted;
            }
        }
        for _ in 0..rng.below(4) {
            let kind = *rng.pick(&[EVENT_PREFIX, ACCOUNT_PREFIX, LIST_PREFIX]);
            let digits =
                if rng.chance(1, 3) { String::new() } else { format!("000{}", rng.below(8)) };
            wanted.prefixes.push([kind, digits.as_bytes()].concat());
        }
        wanted.has_shade = wanted.prefixes.is_empty() || rng.chance(1, 4);
        wanted.shade = rng.chance(2, 3).then(|| rng.below(SHADES) as u8);
        wanted
    }

    fn filter(&self) -> Filter {
        let filter = self.prefixes.iter().cloned().fold(Filter::new(), Filter::key_prefix);
        let filter = self.times.iter().fold(filter, |filter, (kind, times)| {
            filter.within(TimeRange::new(*kind, Some(times.start), Some(times.end)))
        });
        match self.shade {
            _ if !self.has_shade => filter,
            Some(shade) => filter.header(SHADE, [shade]),
            None => filter.has_header(SHADE),
        }
    }

    fn wants(&self, record: &Record, commit_time: WallTime) -> bool {
        let has_time = self.times.as_ref().is_none_or(|(kind, times)| {
            let event_time = record.event_time_us.filter(|_| *kind == TimeKind::Event);
            times.contains(&event_time.unwrap_or(commit_time.0 as i64))
        });
        let has_prefix = self.prefixes.iter().any(|prefix| record.key.starts_with(prefix));
        let is_shade = |value: &[u8]| self.shade.is_none_or(|shade| value == [shade]);
        let has_shade = record.headers.iter().any(|(name, value)| name == SHADE && is_shade(value));
        (self.prefixes.is_empty() || has_prefix) && (!self.has_shade || has_shade) && has_time
    }
}

/// The blocks of a response, with the records that `keeps` selects.
fn blocks(pulled: &Pulled, keeps: impl Fn(&Record, WallTime) -> bool) -> Result<Vec<Seen>, Error> {
    let mut seen = Vec::new();
    for batch in &pulled.batches {
        for of in &batch.blocks {
            let mut records = of.records()?;
            records.retain(|delivered| keeps(&delivered.record, batch.commit_time));
            seen.push((of.version, of.stream, of.base_offset, of.record_count, records));
        }
    }
    Ok(seen)
}

/// Bounds on or next to the event times of records, or around the commit times to come.
fn draw_times(rng: &mut Prng, now: WallTime) -> (TimeKind, Range<i64>) {
    let kind = *rng.pick(&[TimeKind::Event, TimeKind::Event, TimeKind::Commit]);
    let [a, b] = if kind == TimeKind::Event && rng.chance(2, 3) {
        [(); 2].map(|()| event_time_us(rng.next()) + rng.below(2) as i64)
    } else {
        [200_000, 5_000_000].map(|ahead_us| (now.0 + rng.below(ahead_us)) as i64)
    };
    (kind, a.min(b)..a.max(b))
}

/// Responses of the whole pull that a time-bounded pull may wait for.
const LAG_PULLS_MAX: u64 = 40;

/// A block's places, and the records of it that are wanted.
type Seen = (Version, StreamId, Offset, u32, Vec<Delivered>);

#[derive(Debug)]
pub(super) struct FilteredReader {
    pub(super) puller: PullerId,
    wanted: Wanted,
    lag_pulls: u64,
    /// Both pulls are known through here.
    whole_through: Version,
    filtered_through: Version,
    expected: VecDeque<Seen>,
    found: VecDeque<Seen>,
}

impl FilteredReader {
    /// Begins where the whole pull stands.
    pub(super) fn open(
        cx: &mut Cx<'_>,
        session: &mut Session,
        rng: &mut Prng,
        streams: Vec<StreamId>,
        after: Version,
    ) -> Result<Self, Error> {
        let wanted = Wanted::draw(rng, cx.wall);
        let from = PullFrom::after(streams, after).filter(wanted.filter());
        Ok(Self {
            puller: session.open_puller(cx, from)?,
            lag_pulls: if wanted.times.is_some() { rng.below(LAG_PULLS_MAX) } else { 0 },
            wanted,
            whole_through: after,
            filtered_through: after,
            expected: VecDeque::new(),
            found: VecDeque::new(),
        })
    }

    pub(super) const fn is_due(&self) -> bool {
        self.lag_pulls == 0
    }

    /// The version that the filtered pull has to reach.
    pub(super) fn is_behind(&self) -> Option<Version> {
        (self.filtered_through < self.whole_through).then_some(self.whole_through)
    }

    /// What the whole pull has given.
    pub(super) fn expect(&mut self, pulled: &Pulled) -> Result<(), Error> {
        let seen = blocks(pulled, |record, time| self.wanted.wants(record, time))?;
        self.lag_pulls = self.lag_pulls.saturating_sub(1);
        self.expected.extend(seen);
        self.whole_through = pulled.through;
        Ok(())
    }

    /// The results of the filtered pull.
    pub(super) fn find(&mut self, pulled: &Pulled) -> Result<(), Error> {
        self.found.extend(blocks(pulled, |_, _| true)?);
        self.filtered_through = pulled.through;
        Ok(())
    }

    /// Compares what both have given.
    pub(super) fn judge(&mut self) -> Option<String> {
        let through = self.whole_through.min(self.filtered_through);
        loop {
            let expected = self.expected.pop_front_if(|seen| seen.0 <= through);
            let may_skip = |seen: &Seen| self.wanted.times.is_some() && seen.4.is_empty();
            if expected.as_ref().is_some_and(may_skip) && expected.as_ref() != self.found.front() {
                continue;
            }
            let found = self.found.pop_front_if(|seen| seen.0 <= through);
            if expected != found {
                let wanted = &self.wanted;
                return Some(format!("{wanted:?}: expected {expected:?}, found {found:?}"));
            }
            expected?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plain_judge_and_the_filter_agree() {
        let mut rng = Prng::new(1);
        let (mut wanted_count, mut count) = (0, 0);
        for _ in 0..200 {
            let wanted = Wanted::draw(&mut rng, WallTime(0));
            let filter = wanted.filter();
            filter.check().unwrap();
            for txn in 0..20 {
                let record = super::super::plan::event(crate::observe::TxnId(txn), "x".into());
                let time = WallTime(txn * 300_000);
                assert_eq!(
                    filter.matches_at(&record, time),
                    wanted.wants(&record, time),
                    "{wanted:?} {record:?}"
                );
                wanted_count += u32::from(wanted.wants(&record, time));
                count += 1;
            }
        }
        assert!(wanted_count > count / 20 && wanted_count < count / 2, "{wanted_count} of {count}");
    }
}
