//! A consumer with topic ids and a fetch session. A partition that a response omits is unchanged (K2, K3).

use std::rc::Rc;

use kafka::message;
use kafka_protocol::messages::{FetchRequest, MetadataRequest};

use super::consumer::{fetch_topic, records_of};
use super::{PARTITIONS, Workload};

/// Indexes of the partitions whose records are never deleted.
const FOLLOWED: [usize; 2] = [1, 2];

impl Workload {
    pub(super) async fn run_session_consumer(self: Rc<Self>) {
        let mut offsets = [0; 2];
        while self.is_working() {
            self.pause(8).await;
            self.follow_session(&mut offsets).await;
        }
    }

    async fn follow_session(self: &Rc<Self>, offsets: &mut [i64; 2]) -> Option<()> {
        let all =
            self.connect().at_version(13).call(message!(MetadataRequest { topics: None })).await?;
        let ids = FOLLOWED.map(|index| {
            let mut topics = all.topics.iter();
            topics
                .find(|of| {
                    of.name.as_ref().is_some_and(|name| name.as_str() == PARTITIONS[index].0)
                })
                .expect("the topic was created")
                .topic_id
        });
        let mut link = self.connect().at_version(self.pick(&[13, 15, 18]));
        let (mut session_id, mut sent, mut ends) = (0, [-1; 2], [Some(-1); 2]);
        for session_epoch in (0..).take_while(|_| self.is_working()) {
            let moved = (0..2)
                .filter(|at| core::mem::replace(&mut sent[*at], offsets[*at]) != offsets[*at]);
            let topics = moved
                .map(|at| {
                    fetch_topic(PARTITIONS[FOLLOWED[at]], offsets[at], 2000).with_topic_id(ids[at])
                })
                .collect();
            let (before, max_bytes) =
                (FOLLOWED.map(|index| self.known(index)), self.pick(&[1, 4000]));
            let response = link
                .call(message!(FetchRequest { session_id, session_epoch, topics, max_bytes }))
                .await?;
            session_id = response.session_id;
            require!(
                self,
                "K3.session",
                response.error_code == 0 && session_id != 0,
                "{response:?}"
            );
            for (at, index) in FOLLOWED.into_iter().enumerate() {
                let model = &mut self.partitions.borrow_mut()[index];
                if let Some(topic) = response.responses.iter().find(|of| of.topic_id == ids[at]) {
                    let (data, records) = (&topic.partitions[0], records_of(&topic.partitions[0]));
                    self.report(model.fetched(offsets[at], &records));
                    offsets[at] = records.last().map_or(offsets[at], |last| last.offset + 1);
                    ends[at] = (data.error_code == 0).then_some(data.high_watermark);
                } else {
                    self.count("kafka.omitted_partitions");
                }
                self.report(ends[at].map_or(Ok(()), |end| model.ends_at(before[at], end)));
            }
            self.pause(4).await;
        }
        Some(())
    }
}
