//! Writers race for a partition's next offset. A record lands there or nowhere (K9).

use std::rc::Rc;

use futures_util::future::join_all;
use kafka_protocol::ResponseError as Kafka;

use super::producer::{records, request_of};
use super::{EXACT, Workload};

const PARTITION: (&str, i32) = (EXACT, 2);
const WRITERS: i64 = 3;

impl Workload {
    pub(super) async fn run_conditional_writers(self: &Rc<Self>) {
        // The expected offset of each record id.
        let (mut end, mut expected) = (0, Vec::new());
        while self.is_working() {
            let ids = expected.len() as i64..expected.len() as i64 + WRITERS;
            expected.extend(ids.clone().map(|_| end));
            let answers = join_all(ids.clone().map(|id| self.write_at(id, end))).await;
            let stored = self.read_to_end(PARTITION, &mut end).await;
            for record in &stored {
                let offset = expected[record.timestamp as usize];
                require!(
                    self,
                    "K9.offset",
                    record.offset == offset,
                    "{record:?} expected {offset}"
                );
            }
            for (id, has_won) in ids.zip(answers).filter_map(|(id, answer)| Some((id, answer?))) {
                let is_right =
                    stored.first().is_some_and(|first| (first.timestamp == id) == has_won);
                require!(
                    self,
                    "K9.answer",
                    is_right,
                    "record {id} won: {has_won}; stored: {stored:?}"
                );
                self.count(if has_won {
                    "kafka.conditional_wins"
                } else {
                    "kafka.conditional_losses"
                });
            }
            self.pause(30).await;
        }
    }

    /// Whether the record was stored, if the response says so.
    async fn write_at(self: &Rc<Self>, id: i64, offset: i64) -> Option<bool> {
        let mut record = records((id, 0), 0, [id]).next()?;
        record.headers.insert("millrace.expected-offset".into(), Some(offset.to_string().into()));
        let request = request_of(PARTITION, [record]);
        if self.fault(3) {
            // A retry must not lose against its original.
            self.connect().send(&request);
        }
        let response = self.connect().call(request).await?;
        match Kafka::try_from_code(response.responses[0].partition_responses[0].error_code) {
            None => Some(true),
            Some(error) => (error == Kafka::InvalidRecord).then_some(false),
        }
    }
}
