//! Appends at an expected offset, beside plain appends to the same stream. Each such event has its offset as
//! its value.

use api::Unrestricted;
use api::v1::{Condition, Event, TransactRequest};
use millrace_client::{Delivered, Offset, ReadOptions, Result};

use super::{Application, Connection, number};

const STREAM: &str = "events";

impl Application {
    pub(super) async fn append_event(
        &self,
        Connection { db, gateway, .. }: &Connection,
    ) -> Result<()> {
        let stream = db.stream(STREAM).await?;
        let limit = 1 + self.below(6);
        let page = db.read_stream(&stream, ReadOptions::new().reverse().limit(limit)).await?;
        let end = page.offsets.end.0;
        let offsets = page.records.iter().map(|found| found.offset.0);
        assert!(offsets.eq((0..end).rev().take(limit as usize)), "I12: {limit} of {page:?}");
        page.records.iter().for_each(assert_at_its_offset);
        // Both copies of a request must get an outcome, which an old release prevents.
        match self.below(if self.workload.has_old_connections { 2 } else { 3 }) {
            0 => drop(db.append(&stream, "").await?),
            1 => {
                db.run(async |tx| {
                    let Offset(next) = tx.next_offset(&stream).await?;
                    assert!(next >= end, "I31: the stream ends at {next}, and earlier at {end}");
                    self.think().await;
                    tx.append(&stream, next.to_be_bytes())
                })
                .await?
            }
            _ => {
                let value = end.to_be_bytes().to_vec().into();
                let request = TransactRequest {
                    request_id: format!("event {}", self.below(u64::MAX)),
                    conditions: vec![Condition {
                        stream: STREAM.into(),
                        next_offset: Some(end),
                        ..<_>::default()
                    }],
                    appends: vec![Event { stream: STREAM.into(), value, ..<_>::default() }],
                    ..<_>::default()
                };
                let response = self
                    .send_twice(async || gateway.transact(&Unrestricted, request.clone()).await)
                    .await;
                self.count(if response.committed {
                    "api.offsets_held"
                } else {
                    "api.offsets_taken"
                });
            }
        }
        let page = db.read_stream(&stream, ReadOptions::new().offset(Offset(end))).await?;
        assert!(!page.records.is_empty(), "I31: no record has taken offset {end}");
        page.records.iter().for_each(assert_at_its_offset);
        Ok(())
    }
}

fn assert_at_its_offset(Delivered { offset, record, .. }: &Delivered) {
    let expected = if record.value.is_empty() { offset.0 } else { number(&record.value) };
    assert!(expected == offset.0, "I31: the event for offset {expected} is at {offset}");
}
