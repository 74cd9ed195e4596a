//! A group with one classic member. It changes protocol as members of the consumer protocol come and go.
//!
//! K10: a partition has one owner in an epoch, an earlier owner cannot commit once a later one has it, and in
//! the end every partition is owned.

use core::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::future::join_all;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, ConsumerProtocolSubscription,
    HeartbeatRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};

use super::group::{commit_request, join_request};
use super::link::Link;
use super::{EXACT, Workload};

const GROUP: &str = "consumers";
/// As many as the topic has partitions.
const MEMBERS: usize = 3;
const CLASSIC_MEMBER: usize = 0;

#[derive(Default)]
struct History {
    /// By partition and epoch.
    owners: BTreeMap<(i32, i32), usize>,
    /// Each member's last epoch and number of partitions.
    latest: [(i32, usize); MEMBERS],
    is_done: bool,
}

struct Member<'a> {
    workload: &'a Rc<Workload>,
    history: &'a RefCell<History>,
    index: usize,
    id: StrBytes,
    epoch: i32,
    owned: TopicPartitions,
}

impl Workload {
    pub(super) async fn run_consumer_group(self: &Rc<Self>) {
        let history = RefCell::default();
        let members = (0..MEMBERS).map(|index| {
            let id =
                if index == CLASSIC_MEMBER { String::new() } else { format!("member-{index}") };
            Member {
                workload: self,
                history: &history,
                index,
                id: id.into(),
                epoch: 0,
                owned: TopicPartitions::default(),
            }
        });
        join_all(members.map(Member::run)).await;
    }
}

impl Member<'_> {
    async fn run(mut self) {
        while !self.history.borrow().is_done {
            self.workload.pause(4).await;
            self.follow_coordinator().await;
        }
    }

    /// Returns at the first error.
    async fn follow_coordinator(&mut self) -> Option<()> {
        let mut link = self.workload.connect_to_coordinator(GROUP).await?;
        while !self.history.borrow().is_done {
            let before = (self.epoch, self.owned.partitions.clone());
            if self.index == CLASSIC_MEMBER {
                self.step_classic(&mut link).await?;
            } else {
                self.heartbeat(&mut link).await?;
            }
            self.record_ownership();
            self.workload.pause(6).await;
            if !before.1.is_empty() && self.workload.fault(2) {
                self.commit(before.0, self.workload.pick(&before.1)).await;
            }
        }
        Some(())
    }

    async fn heartbeat(&mut self, link: &mut Link) -> Option<()> {
        let request = message!(ConsumerGroupHeartbeatRequest {
            group_id: string(GROUP),
            member_id: self.id.clone(),
            member_epoch: self.epoch,
            rebalance_timeout_ms: self.workload.timeout().as_millis() as i32,
            subscribed_topic_names: (self.epoch == 0).then(|| vec![string(EXACT)]),
            topic_partitions: Some(Vec::from_iter((self.epoch > 0).then(|| self.owned.clone()))),
        });
        if self.workload.fault(10) {
            (self.epoch, self.owned) = Default::default();
            link.call(request.with_member_epoch(-1)).await;
            self.workload.pause(60).await;
            return None;
        }
        let response = link.call(request).await?;
        self.handle(response.error_code)?;
        let topic = response
            .assignment
            .expect("the request has all fields")
            .topic_partitions
            .pop()
            .unwrap_or_default();
        self.owned =
            message!(TopicPartitions { topic_id: topic.topic_id, partitions: topic.partitions });
        self.epoch = response.member_epoch;
        Some(())
    }

    async fn step_classic(&mut self, link: &mut Link) -> Option<()> {
        let (group_id, member_id) = (string(GROUP), self.id.clone());
        if self.epoch > 0 {
            let request =
                message!(HeartbeatRequest { group_id, member_id, generation_id: self.epoch });
            return self.handle(link.call(request).await?.error_code);
        }
        let mut request = join_request(GROUP, self.workload.timeout().as_millis() as i32)
            .with_member_id(member_id);
        request.protocols[0].metadata =
            embed(&message!(ConsumerProtocolSubscription { topics: vec![string(EXACT)] }));
        let joined = link.call(request).await?;
        if [0, Kafka::MemberIdRequired.code()].contains(&joined.error_code) {
            self.id = joined.member_id;
        }
        self.handle(joined.error_code)?;
        self.workload.count(if joined.leader.is_empty() {
            "kafka.joins_of_consumer_group"
        } else {
            "kafka.joins_of_classic_group"
        });
        // As the leader of a classic group, it takes everything.
        let all = message!(TopicPartition { topic: string(EXACT), partitions: vec![0, 1, 2] });
        let assignment =
            embed(&message!(ConsumerProtocolAssignment { assigned_partitions: vec![all] }));
        let assignments =
            vec![message!(SyncGroupRequestAssignment { member_id: self.id.clone(), assignment })];
        let request = message!(SyncGroupRequest {
            group_id,
            member_id: self.id.clone(),
            generation_id: joined.generation_id,
            assignments
        });
        let mut synced = link.call(request).await?;
        self.handle(synced.error_code)?;
        let version = synced.assignment.try_get_i16().ok()?;
        let mut assigned = ConsumerProtocolAssignment::decode(&mut synced.assignment, version)
            .expect("a valid assignment");
        self.owned.partitions = assigned.assigned_partitions.pop().unwrap_or_default().partitions;
        self.epoch = joined.generation_id;
        Some(())
    }

    fn record_ownership(&self) {
        let (mut history, epoch) = (self.history.borrow_mut(), self.epoch);
        for partition in &self.owned.partitions {
            let first = *history.owners.entry((*partition, epoch)).or_insert(self.index);
            require!(
                self.workload,
                "K10.owner",
                first == self.index,
                "partition {partition} has two owners in epoch {epoch}"
            );
        }
        if !self.workload.is_working() {
            history.latest[self.index] = (epoch, self.owned.partitions.len());
        }
        history.is_done |= history.latest == [(epoch, 1); MEMBERS];
    }

    async fn commit(&self, epoch: i32, partition: i32) -> Option<()> {
        let later = (partition, epoch + 1)..=(partition, i32::MAX);
        let has_moved = self.history.borrow().owners.range(later).any(|(_, of)| *of != self.index);
        let request = commit_request(GROUP, (EXACT, partition), epoch.into())
            .with_member_id(self.id.clone())
            .with_generation_id_or_member_epoch(epoch);
        let response = self.workload.connect().at_version(9).call(request).await?;
        (response.topics[0].partitions[0].error_code == 0).then(|| {
            require!(
                self.workload,
                "K10.fenced",
                !has_moved,
                "epoch {epoch} commits partition {partition} after it moved"
            );
            self.workload.count("kafka.member_commits");
        })
    }

    fn handle(&mut self, error_code: i16) -> Option<()> {
        let Some(error) = Kafka::try_from_code(error_code) else { return Some(()) };
        if error == Kafka::UnknownMemberId && self.index == CLASSIC_MEMBER {
            self.id = StrBytes::default();
        }
        match error {
            Kafka::UnknownMemberId
            | Kafka::FencedMemberEpoch
            | Kafka::IllegalGeneration
            | Kafka::RebalanceInProgress
            | Kafka::MemberIdRequired => (self.epoch, self.owned) = Default::default(),
            _ => require!(self.workload, "K10.refused", error.is_retriable(), "{error}"),
        }
        None
    }
}

/// In version 0.
fn embed(message: &impl Encodable) -> Bytes {
    let mut out = BytesMut::zeroed(2);
    message.encode(&mut out, 0).expect("a valid message");
    out.freeze()
}
