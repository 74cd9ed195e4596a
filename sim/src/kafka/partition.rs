//! The oracle of one partition (K1 to K3).
//!
//! A record's timestamp is its id, which determines its key and value. Ids ascend within a producer, and
//! producers share no keys, so the final value of each key is known without offsets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use common::Prng;
use kafka_protocol::records::Record;

use crate::oracle::{Violation, demand};

pub(super) const IDS_PER_PRODUCER: i64 = 1_000_000;

#[derive(Default)]
pub(super) struct Partition {
    is_compacted: bool,
    pub(super) sent: BTreeSet<i64>,
    /// What responses have promised so far.
    pub(super) known: Bounds,
    /// The highest offset in any DeleteRecords request.
    pub(super) start_max: i64,
    ids: BTreeMap<i64, i64>,
    offsets: BTreeMap<i64, i64>,
}

/// The log start offset and the high watermark.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Bounds {
    pub(super) start: i64,
    pub(super) end: i64,
}

impl Partition {
    pub(super) fn new(is_compacted: bool) -> Self {
        Self { is_compacted, ..Self::default() }
    }

    /// An acknowledgement or a fetch has placed a record.
    pub(super) fn stored(&mut self, id: i64, offset: i64) -> Result<(), Violation> {
        demand!("K1.unsent", self.sent.contains(&id), "record {id} at {offset} was never sent");
        let other = *self.ids.entry(offset).or_insert(id);
        demand!("K1.offset", other == id, "offset {offset} has records {other} and {id}");
        let other = *self.offsets.entry(id).or_insert(offset);
        demand!("K1.once", other == offset, "record {id} is at {other} and {offset}");
        let neighbours =
            [self.offsets.range(..id).next_back(), self.offsets.range(id + 1..).next()];
        for (other, at) in neighbours.into_iter().flatten() {
            let is_ordered = other / IDS_PER_PRODUCER != id / IDS_PER_PRODUCER
                || (*other < id) == (*at < offset);
            demand!("K1.order", is_ordered, "record {id} is at {offset}, and {other} at {at}");
        }
        self.known.end = self.known.end.max(offset + 1);
        Ok(())
    }

    /// `before` was known when the request was sent.
    pub(super) fn ends_at(&mut self, before: Bounds, end: i64) -> Result<(), Violation> {
        demand!("K2.watermark", end >= before.end, "high watermark {end} after {before:?}");
        demand!("K1.once", end <= self.sent.len() as i64, "{end} stored, {} sent", self.sent.len());
        self.known.end = self.known.end.max(end);
        Ok(())
    }

    pub(super) fn starts_at(&self, before: Bounds, start: i64) -> Result<(), Violation> {
        let allowed = before.start..=self.start_max;
        demand!("K3.start", allowed.contains(&start), "log start {start} is outside {allowed:?}");
        Ok(())
    }

    pub(super) fn fetched(&mut self, mut next: i64, records: &[Record]) -> Result<(), Violation> {
        for Record { offset, timestamp: id, key, value, .. } in records {
            let is_next = *offset == next || (self.is_compacted && *offset > next);
            demand!("K3.dense", is_next, "got offset {offset}, expected {next}");
            for (at, skipped) in self.ids.range(next..*offset) {
                let is_obsolete = value_of(*skipped).is_none()
                    || self
                        .sent
                        .range(skipped + 1..)
                        .any(|later| key_of(*later) == key_of(*skipped));
                demand!("K3.skipped", is_obsolete, "record {skipped} at {at} is its key's last");
            }
            let is_intact = key.as_deref() == Some(&key_of(*id)) && *value == value_of(*id);
            demand!("K1.content", is_intact, "record {id} at {offset} is {key:?}: {value:?}");
            self.stored(*id, *offset)?;
            next = offset + 1;
        }
        Ok(())
    }

    /// Checks a read of the whole partition, after all batches were acknowledged.
    pub(super) fn finish(&self, ids: &[i64], end: i64) -> Result<(), Violation> {
        demand!(
            "K1.lost",
            end == self.sent.len() as i64,
            "{end} stored, {} acknowledged",
            self.sent.len()
        );
        let (read, sent) = (fold(ids), fold(&self.sent));
        demand!(
            "K3.fold",
            !self.is_compacted || read == sent,
            "records {:?} differ",
            &read ^ &sent
        );
        Ok(())
    }
}

/// One key in four is never written again.
pub(super) fn key_of(id: i64) -> [u8; 8] {
    let slot = Prng::derive(0, "key", id as u64).below(4) as i64;
    if slot == 0 { id } else { -4 * (id / IDS_PER_PRODUCER) - slot }.to_be_bytes()
}

pub(super) fn value_of(id: i64) -> Option<Bytes> {
    let length =
        *Prng::derive(0, "value", id as u64).pick(&[None, Some(0), Some(9), Some(40), Some(400)]);
    Some(vec![id as u8; length?].into())
}

/// The last record of each key, without tombstones.
fn fold<'a>(ids: impl IntoIterator<Item = &'a i64>) -> BTreeSet<i64> {
    let last: BTreeMap<_, _> = ids.into_iter().map(|id| (key_of(*id), *id)).collect();
    last.into_values().filter(|id| value_of(*id).is_some()).collect()
}
