//! A compacted topic with `retention.ms`: no record expires early, and all do once it is idle (K11).

use std::collections::BTreeMap;
use std::rc::Rc;

use kafka_protocol::messages::CreateTopicsRequest;

use super::Workload;
use super::admin::create_request;
use super::consumer::{EARLIEST, list_request};
use super::partition::{key_of, value_of};
use super::producer::produce_request;

const PARTITION: (&str, i32) = ("expiring", 0);
const RETENTION_TICKS: u32 = 80;

impl Workload {
    pub(super) fn expiring_topic(&self) -> CreateTopicsRequest {
        let ms = (self.tick * RETENTION_TICKS).as_millis().to_string();
        create_request(
            PARTITION.0,
            1,
            &[("cleanup.policy", "compact,delete"), ("segment.ms", "1"), ("retention.ms", &ms)],
        )
    }

    pub(super) async fn run_retention(self: &Rc<Self>) {
        // Every record has its own key and a value, so compaction keeps it.
        let mut ids =
            (0_i64..).filter(|id| key_of(*id) == id.to_be_bytes() && value_of(*id).is_some());
        let mut sent_at = BTreeMap::new();
        while self.is_working() || !sent_at.is_empty() {
            self.pause(12).await;
            let now = self.executor.now();
            if self.fault(2)
                && let Some(response) =
                    self.connect().call(produce_request(PARTITION, (-1, -1), -1, ids.next())).await
            {
                let stored = response.responses[0]
                    .partition_responses
                    .iter()
                    .filter(|of| of.base_offset >= 0);
                sent_at.extend(stored.map(|of| (of.base_offset, now)));
            }
            let Some(response) = self.connect().call(list_request(PARTITION, EARLIEST)).await
            else {
                continue;
            };
            for (offset, at) in
                sent_at.extract_if(..response.topics[0].partitions[0].offset, |_, _| true)
            {
                // The gateways' clocks drift by up to 5 %.
                let (age, age_min) =
                    (self.executor.now().since(at), self.tick * RETENTION_TICKS * 95 / 100);
                require!(
                    self,
                    "K11.early",
                    age >= age_min,
                    "offset {offset} expired after {age:?}"
                );
                self.count("kafka.expired_records");
            }
        }
    }
}
