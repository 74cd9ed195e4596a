//! Refuses a capture that its streams already have, as after a source was removed or renamed.
//!
//! Each run looks up its first change of each table. Equal records with the same commit timestamp are the
//! same change. Without timestamps they may be different ones, so only a new source is checked, and only
//! against the first record of the stream.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use client::{Client, Delivered};
use common::record::Record;
use common::{Code, Refusal, StreamId};

use crate::streams::find_stored;

pub(crate) struct OverlapCheck {
    is_new_source: bool,
    checked: BTreeSet<StreamId>,
}

impl OverlapCheck {
    pub(crate) const fn new(is_new_source: bool) -> Self {
        Self { is_new_source, checked: BTreeSet::new() }
    }

    pub(crate) async fn check(
        &mut self,
        client: &Client,
        stream: StreamId,
        record: &Record,
    ) -> Result<()> {
        let time_us = record.event_time_us;
        if !self.checked.insert(stream) || (time_us.is_none() && !self.is_new_source) {
            return Ok(());
        }
        let compare = |Delivered { record: stored, .. }: &Delivered| {
            let is_same = (stored.op, &stored.key, &stored.value, stored.event_time_us)
                == (record.op, &record.key, &record.value, time_us);
            (is_same || time_us.is_none()).then_some(is_same)
        };
        if find_stored(client, stream, time_us.zip(time_us), compare).await? == Some(true) {
            let detail = "its stream already has this change, from another or a removed source. Use that \
                          --source or a new --prefix, or accept duplicates with --allow-overlap";
            bail!(Refusal::new(Code::SourceMismatch, detail));
        }
        Ok(())
    }
}
