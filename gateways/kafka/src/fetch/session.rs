//! Fetch sessions (KIP-227): requests and responses name only the partitions that have changed.
//!
//! A session belongs to its connection, so no client can evict another's. Clients start a new one after a
//! reconnect.

use std::collections::BTreeMap;

use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::{FetchRequest, FetchResponse, TopicName};
use uuid::Uuid;

use crate::budget::Reservation;
use crate::error::Kafka;
use crate::wire::{ELEMENTS_MAX, string};
use crate::{Gateway, message};

/// Memory for all sessions. A client whose session does not fit sends full requests.
pub(crate) const SESSIONS_BYTES_MAX: usize = 64 << 20;
const OPENING_EPOCH: i32 = 0;
const SESSIONLESS_EPOCH: i32 = -1;

#[derive(Default)]
pub(crate) struct Session {
    id: i32,
    /// Of the last request.
    epoch: i32,
    partitions: BTreeMap<Key, Entry>,
    last_turn: u64,
    reservation: Option<Reservation>,
}

/// A topic's id or else its name, and the partition.
type Key = (Uuid, TopicName, i32);

struct Entry {
    request: FetchPartition,
    /// The log start offset and high watermark that the client knows.
    reported: Option<(i64, i64)>,
    /// A partition that returned records goes last, so that the response's size limit starves none.
    turn: u64,
}

impl Gateway {
    /// Opens, updates or closes the session, and makes `request` a full one.
    pub(crate) fn expand_session(
        &self,
        slot: &mut Option<Session>,
        request: &mut FetchRequest,
    ) -> Result<(), Kafka> {
        let epoch = request.session_epoch;
        if ![SESSIONLESS_EPOCH, OPENING_EPOCH].contains(&epoch) {
            let session = slot.as_ref().filter(|session| session.id == request.session_id);
            if session.ok_or(Kafka::FetchSessionIdNotFound)?.epoch.wrapping_add(1).max(1) != epoch {
                return Err(Kafka::InvalidFetchSessionEpoch);
            }
        }
        let mut session = match (epoch, slot.take()) {
            (SESSIONLESS_EPOCH, _) => return Ok(()),
            (1.., Some(session)) => Session { epoch, reservation: None, ..session },
            _ => Session { id: (self.runtime.random() >> 33).max(1) as i32, ..Session::default() },
        };
        session.update(request);
        let bytes =
            session.partitions.keys().map(|key| key.1.len() + 2 * size_of::<(Key, Entry)>()).sum();
        if bytes > self.session_budget.free_bytes() || session.partitions.len() > ELEMENTS_MAX {
            return if epoch == OPENING_EPOCH {
                Ok(())
            } else {
                Err(Kafka::FetchSessionIdNotFound)
            };
        }
        session.reservation = Some(self.session_budget.reserve(bytes));
        request.topics = session.topics();
        *slot = Some(session);
        Ok(())
    }
}

impl Session {
    /// Removes what the client already knows.
    pub(crate) fn reduce(&mut self, response: &mut FetchResponse) {
        response.session_id = self.id;
        for topic in &mut response.responses {
            let name =
                if topic.topic_id.is_nil() { topic.topic.clone() } else { TopicName::default() };
            topic.partitions.retain(|data| {
                let key = (topic.topic_id, name.clone(), data.partition_index);
                let entry =
                    self.partitions.get_mut(&key).expect("the request came from the session");
                let has_records = data.records.as_ref().is_some_and(|records| !records.is_empty());
                if has_records {
                    self.last_turn += 1;
                    entry.turn = self.last_turn;
                }
                let bounds =
                    (data.error_code == 0).then_some((data.log_start_offset, data.high_watermark));
                core::mem::replace(&mut entry.reported, bounds) != bounds
                    || bounds.is_none()
                    || has_records
                    || data.preferred_read_replica.0 >= 0
            });
        }
        response.responses.retain(|topic| !topic.partitions.is_empty());
    }

    fn update(&mut self, request: &FetchRequest) {
        for topic in &request.topics {
            // Slices would keep the request's frame in memory.
            let name: TopicName = string(&topic.topic);
            for partition in &topic.partitions {
                self.last_turn += 1;
                let new = Entry {
                    request: FetchPartition::default(),
                    reported: None,
                    turn: self.last_turn,
                };
                let entry =
                    self.partitions.entry((topic.topic_id, name.clone(), partition.partition));
                entry.or_insert(new).request =
                    partition.clone().with_unknown_tagged_fields(BTreeMap::new());
            }
        }
        for topic in request.forgotten_topics_data.iter().filter(|_| self.epoch != OPENING_EPOCH) {
            for index in &topic.partitions {
                self.partitions.remove(&(topic.topic_id, topic.topic.clone(), *index));
            }
        }
    }

    fn topics(&self) -> Vec<FetchTopic> {
        let mut all = Vec::from_iter(&self.partitions);
        all.sort_by_key(|(_, entry)| entry.turn);
        let topics = all.chunk_by(|(a, _), (b, _)| (a.0, &a.1) == (b.0, &b.1)).map(|same| {
            let (topic_id, topic, _) = same[0].0.clone();
            let partitions = same.iter().map(|(_, entry)| entry.request.clone()).collect();
            message!(FetchTopic { topic, topic_id, partitions })
        });
        topics.collect()
    }
}
