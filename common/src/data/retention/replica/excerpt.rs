//! The part of the ledger that a lookup returns.

use std::collections::BTreeSet;

use bytes::BytesMut;

use super::super::history::EntryKey;
use super::LedgerReplica;
use crate::message::ledger::{ConsumerCursors, LEDGER_ENTRIES_MAX, LedgerExcerpt, LedgerScope};
use crate::record::decode_records;
use crate::{Code, Refusal, RequestId, StreamId, Version, WallTime};

impl LedgerReplica {
    /// Copies of the entries of `scope`, for a replica that has every change through `through`.
    pub fn excerpt(&self, scope: &LedgerScope, through: Version) -> Result<LedgerExcerpt, Refusal> {
        let mut selected = BTreeSet::new();
        for (stream, key) in self.select(scope) {
            if let EntryKey::Cursor(name) = &key {
                let main = self.tags(stream, name).subscription.map(|id| id.main);
                selected.extend(main.map(|main| (main, key.clone())));
            }
            selected.insert((stream, key));
            if selected.len() > LEDGER_ENTRIES_MAX {
                let detail = format!("the lookup selects over {LEDGER_ENTRIES_MAX} entries");
                return Err(Refusal::new(Code::LimitExceeded, detail));
            }
        }
        let mut records = BytesMut::new();
        for (stream, key) in &selected {
            let Some(change) = self.copy(*stream, key) else { continue };
            match key {
                EntryKey::Cursor(name) => self.tags(*stream, name).add_to(change.to_record()),
                EntryKey::Floor | EntryKey::Policy => change.to_record(),
            }
            .encode(&mut records);
        }
        let (cursor_count, records) = (self.cursor_count() as u64, records.into());
        Ok(LedgerExcerpt { request: RequestId::ZERO, through, cursor_count, records })
    }

    fn select(&self, scope: &LedgerScope) -> impl Iterator<Item = (StreamId, EntryKey)> {
        let of_streams = BTreeSet::from_iter(&scope.streams).into_iter().flat_map(|stream| {
            let cursors = self.consumers_of(*stream).cloned().map(EntryKey::Cursor);
            let others = [
                self.floors.contains_key(stream).then_some(EntryKey::Floor),
                self.policies.contains_key(stream).then_some(EntryKey::Policy),
            ];
            cursors.chain(others.into_iter().flatten()).map(|key| (*stream, key))
        });
        let of_consumer = scope.consumer.iter().filter_map(|(name, part)| {
            let (name, consumer) = self.consumers.get_key_value(name.as_str())?;
            let streams = match part {
                ConsumerCursors::All => {
                    Vec::from_iter(consumer.cursors.keys().copied().take(LEDGER_ENTRIES_MAX + 1))
                }
                ConsumerCursors::Sample => {
                    let main = scope.streams.first().and_then(|first| {
                        self.tags(*first, name).subscription.filter(|id| id.has_prefix)
                    });
                    let siblings = main.into_iter().flat_map(|id| consumer.under(id.main).take(2));
                    let separate = consumer.separate.iter().take(scope.streams.len() + 1);
                    separate.copied().chain(siblings).collect()
                }
            };
            Some(streams.into_iter().map(|stream| (stream, EntryKey::Cursor(name.clone()))))
        });
        of_streams.chain(of_consumer.flatten())
    }
}

impl LedgerExcerpt {
    /// A ledger that is right about the selected entries, except for the versions of their records.
    pub fn to_ledger(&self) -> Result<LedgerReplica, Refusal> {
        let records = decode_records(&self.records.clone().into())
            .map_err(|error| Refusal::new(Code::Malformed, format!("retention: {error}")))?;
        let mut ledger = LedgerReplica::default();
        for record in &records {
            ledger.apply(self.through, WallTime(0), record)?;
        }
        ledger.omitted_count = (self.cursor_count as usize).saturating_sub(ledger.cursors.len());
        Ok(ledger)
    }
}
