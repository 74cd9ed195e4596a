//! The members of one group, with the oracles for assignments (K4) and committed offsets (K5).

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use common::NodeId;
use kafka::message;
use kafka::wire::string;
use kafka_protocol::ResponseError as Kafka;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    FindCoordinatorRequest, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest,
    OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;

use super::link::Link;
use super::{PARTITIONS, Workload};

pub(super) const MEMBERS: usize = 3;
const GROUP: &str = "group";

#[derive(Default)]
pub(super) struct History {
    /// The highest that any member has joined.
    generation: i32,
    /// By generation. A leader gives all members the same random bytes.
    assignments: BTreeMap<i32, Bytes>,
    /// The generation of each member's last successful heartbeat.
    heartbeats: [Option<i32>; MEMBERS],
    /// The committed offset is the index.
    commits: Vec<Commit>,
    /// The highest offset and generation that are known to have been stored.
    stored: Option<(usize, i32)>,
}

struct Commit {
    generation: i32,
    /// Commits from this index on were sent after its acknowledgement, or after its client gave up.
    precedes: usize,
}

#[derive(Default)]
struct Member {
    index: usize,
    id: StrBytes,
    instance: Option<StrBytes>,
    generation: Option<i32>,
}

impl Workload {
    pub(super) async fn run_member(self: Rc<Self>, index: usize) {
        let instance = self.one_in(3).then(|| format!("static-{index}").into());
        let mut member = Member { index, instance, ..Member::default() };
        loop {
            self.pause(3).await;
            self.follow_coordinator(&mut member).await;
        }
    }

    pub(super) async fn until_group_is_stable(self: &Rc<Self>) {
        self.group.borrow_mut().heartbeats = [None; MEMBERS];
        let is_stable = |history: &History| {
            history.heartbeats == [Some(history.generation); MEMBERS] && history.stored.is_some()
        };
        while !is_stable(&self.group.borrow()) || self.check_offset().await.is_none() {
            self.pause(2).await;
        }
    }

    pub(super) async fn committed_offset(
        self: &Rc<Self>,
        group: &str,
        (topic, index): (&str, i32),
        require_stable: bool,
    ) -> Option<i64> {
        let topic = message!(OffsetFetchRequestTopic {
            name: string(topic),
            partition_indexes: vec![index]
        });
        let request = message!(OffsetFetchRequest {
            group_id: string(group),
            topics: Some(vec![topic]),
            require_stable
        });
        let response = self.connect().call(request).await?;
        Some(response.topics[0].partitions.iter().find(|of| of.error_code == 0)?.committed_offset)
    }

    pub(super) async fn connect_to_coordinator(self: &Rc<Self>, group: &str) -> Option<Link> {
        let found =
            self.connect().call(message!(FindCoordinatorRequest { key: string(group) })).await?;
        Some(self.connect_to(NodeId(found.node_id.0.try_into().ok()?)))
    }

    /// Returns at the first error.
    async fn follow_coordinator(self: &Rc<Self>, member: &mut Member) -> Option<()> {
        let mut link = self.connect_to_coordinator(GROUP).await?;
        loop {
            if member.generation.is_none() {
                self.join(&mut link, member).await?;
            }
            let generation_id = member.generation?;
            if self.one_in(2) && (self.is_working() || !self.has_commit_backlog()) {
                let (workload, id) = (self.clone(), member.id.clone());
                self.executor.spawn(Box::pin(async move {
                    workload.commit_offset(id, generation_id).await;
                    workload.check_offset().await;
                }));
            }
            self.pause(6).await;
            let (group_id, member_id, group_instance_id) =
                (string(GROUP), member.id.clone(), member.instance.clone());
            if self.fault(25) {
                (member.id, member.generation) = Default::default();
                if self.one_in(2) {
                    link.call(message!(LeaveGroupRequest { group_id, member_id })).await;
                }
                return None;
            }
            let request = message!(HeartbeatRequest {
                group_id,
                member_id,
                group_instance_id,
                generation_id
            });
            member.handle(link.call(request).await?.error_code)?;
            self.group.borrow_mut().heartbeats[member.index] = member.generation;
            member.generation.take_if(|_| self.fault(15));
        }
    }

    async fn join(&self, link: &mut Link, member: &mut Member) -> Option<()> {
        let request = join_request(GROUP, self.timeout().as_millis() as i32);
        let joined = link
            .call(
                request
                    .with_member_id(member.id.clone())
                    .with_group_instance_id(member.instance.clone()),
            )
            .await?;
        if [0, Kafka::MemberIdRequired.code()].contains(&joined.error_code) {
            member.id = joined.member_id;
        }
        member.handle(joined.error_code)?;
        let generation = joined.generation_id;
        let highest = self.group.borrow().generation.max(generation);
        self.group.borrow_mut().generation = highest;

        let assignment = Bytes::from(self.executor.random().to_string());
        let assignments = joined.members.into_iter().map(|of| {
            message!(SyncGroupRequestAssignment {
                member_id: of.member_id,
                assignment: assignment.clone()
            })
        });
        let request = message!(SyncGroupRequest {
            group_id: string(GROUP),
            member_id: member.id.clone(),
            group_instance_id: member.instance.clone(),
            generation_id: generation,
            assignments: assignments.collect(),
        });
        let synced = link.call(request).await?;
        member.handle(synced.error_code)?;
        let (mut history, got) = (self.group.borrow_mut(), synced.assignment);
        let first = history.assignments.entry(generation).or_insert_with(|| got.clone());
        require!(
            self,
            "K4.assignment",
            *first == got && !got.is_empty(),
            "generation {generation} has {first:?} and {got:?}"
        );
        self.count("kafka.assignments");
        member.generation = Some(generation);
        Some(())
    }

    /// On a slow cluster, commits of one offset can arrive faster than they succeed. A client would wait.
    fn has_commit_backlog(&self) -> bool {
        let history = self.group.borrow();
        history.commits.iter().filter(|commit| commit.precedes == usize::MAX).count() >= 2 * MEMBERS
    }

    async fn commit_offset(self: &Rc<Self>, member_id: StrBytes, generation: i32) -> Option<()> {
        if self.fault(5) {
            self.pause(40).await;
        }
        let (offset, highest) = (self.group.borrow().commits.len(), self.group.borrow().generation);
        self.group.borrow_mut().commits.push(Commit { generation, precedes: usize::MAX });
        let request = commit_request(GROUP, PARTITIONS[0], offset as i64).with_member_id(member_id);
        let request = request.with_generation_id_or_member_epoch(generation);
        let code = loop {
            let response = self.connect().call(request.clone()).await;
            let code = response.map(|response| response.topics[0].partitions[0].error_code);
            if code != Some(Kafka::CoordinatorLoadInProgress.code()) {
                break code;
            }
        };
        let count = self.group.borrow().commits.len();
        self.group.borrow_mut().commits[offset].precedes = count;
        (code? == 0).then(|| {
            require!(
                self,
                "K5.fenced",
                generation >= highest,
                "generation {generation} commits after {highest} began"
            );
            self.group.borrow_mut().confirm(offset);
            self.count("kafka.offset_commits");
        })
    }

    async fn check_offset(self: &Rc<Self>) -> Option<()> {
        let (known, generation) = self.group.borrow().stored?;
        let offset = self.committed_offset(GROUP, PARTITIONS[0], false).await?;
        let mut history = self.group.borrow_mut();
        let commit = history.commits.get(offset as usize);
        require!(
            self,
            "K5.lost",
            commit.is_some_and(|of| of.precedes > known),
            "offset {offset} after {known}"
        );
        require!(
            self,
            "K5.overwritten",
            commit?.generation >= generation,
            "offset {offset} predates generation {generation}"
        );
        history.confirm(offset as usize);
        Some(())
    }
}

impl History {
    fn confirm(&mut self, offset: usize) {
        let (count, (known, generation)) = (self.commits.len(), self.stored.unwrap_or_default());
        let commit = &mut self.commits[offset];
        commit.precedes = commit.precedes.min(count);
        self.stored = Some((known.max(offset), generation.max(commit.generation)));
    }
}

impl Member {
    fn handle(&mut self, error_code: i16) -> Option<()> {
        match Kafka::try_from_code(error_code) {
            None => return Some(()),
            Some(Kafka::UnknownMemberId | Kafka::FencedInstanceId) => {
                (self.id, self.generation) = Default::default()
            }
            Some(Kafka::RebalanceInProgress | Kafka::IllegalGeneration) => self.generation = None,
            Some(_) => {}
        }
        None
    }
}

pub(super) fn join_request(group: &str, timeout_ms: i32) -> JoinGroupRequest {
    message!(JoinGroupRequest {
        group_id: string(group),
        session_timeout_ms: timeout_ms,
        rebalance_timeout_ms: timeout_ms,
        protocol_type: string("consumer"),
        protocols: vec![message!(JoinGroupRequestProtocol { name: string("range") })],
    })
}

pub(super) fn commit_request(
    group: &str,
    (topic, partition_index): (&str, i32),
    committed_offset: i64,
) -> OffsetCommitRequest {
    let partitions =
        vec![message!(OffsetCommitRequestPartition { partition_index, committed_offset })];
    let topics = vec![message!(OffsetCommitRequestTopic { name: string(topic), partitions })];
    message!(OffsetCommitRequest { group_id: string(group), topics })
}
