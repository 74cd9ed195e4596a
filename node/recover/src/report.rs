//! The result of `cluster recover`, as JSON and as text.

use std::ops::Range;

use common::internal::LOSS_ADVICE;
use common::{Offset, StreamId};
use logserver::salvage::{Salvage, StreamLoss, Survey};
use serde::Serialize;

use crate::input::{Inputs, Summary};

/// What the command did, or would do.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Action {
    #[default]
    None,
    RebuildRegister,
    Salvage,
    SetAside,
    Refuse,
    Fork,
}

/// What a recovery has done, or would do. It serializes to the JSON that `--dir` accepts as a summary.
#[derive(Default, Serialize)]
pub struct Report {
    dry_run: bool,
    pub(crate) action: Action,
    refusal: Option<String>,
    pub(crate) register: &'static str,
    pub(crate) epoch: Option<u64>,
    /// Of a new cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_id: Option<String>,
    #[serde(skip)]
    pub(crate) needs_own_archive: bool,
    pub(crate) incomplete: Vec<String>,
    pub(crate) risk: Option<String>,
    streams: Vec<Stream>,
    unreadable: Vec<Unreadable>,
    pub(crate) kept: Vec<String>,
    logs: Vec<Summary>,
}

#[derive(Serialize)]
struct Stream {
    stream: u64,
    name: String,
    renamed: bool,
    lost: Vec<Range<u64>>,
    left_behind: Vec<Range<u64>>,
    /// `None` for system streams, which are renumbered.
    served: Option<Range<u64>>,
    trimmed_through: u64,
    last_version: u64,
    retained_forever: bool,
    unreadable_table: bool,
    may_lack_keys: bool,
}

#[derive(Serialize)]
struct Unreadable {
    node: u64,
    after: u64,
    through: u64,
}

impl Report {
    pub(crate) fn new(dry_run: bool, inputs: &Inputs) -> Self {
        Self { dry_run, register: "unread", logs: inputs.logs.clone(), ..Self::default() }
    }

    pub(crate) fn refuse(&mut self, refusal: String) {
        (self.action, self.refusal) = (Action::Refuse, Some(refusal));
    }

    pub(crate) fn salvage(&mut self, plan: &Salvage<'_>, logs: &[&Survey]) {
        self.action = Action::Salvage;
        let listed = plan.streams().filter(|of| !of.stream.is_system() || !of.lost.is_empty());
        self.streams = listed.map(Stream::of).collect();
        for log in logs {
            self.unreadable.extend(log.unreadable.iter().map(|(after, through)| Unreadable {
                node: log.node.0,
                after: after.0,
                through: through.0,
            }));
        }
    }

    /// The report for an operator.
    #[must_use]
    pub fn text(&self) -> String {
        let mut lines = vec![format!("register: {}", self.register)];
        if let Some(refusal) = &self.refusal {
            return format!("{}\nwould refuse: {refusal}", lines[0]);
        }
        lines.extend(self.incomplete.iter().chain(&self.risk).cloned());
        lines.extend(self.unreadable.iter().map(|Unreadable { node, after, through }| {
            format!("n{node}: frames after v{after} through v{through} are unreadable")
        }));
        lines.extend(self.streams.iter().map(Stream::text));
        if self.action == Action::Salvage {
            let caveat = "records after a stream's last known version may be lost without a trace";
            lines.push(caveat.to_owned());
            lines.push("a transaction over several streams may remain in only some".to_owned());
            lines.push(LOSS_ADVICE.to_owned());
            let advice = "if consumers read tables, see `millrace cluster accept-restore --help`";
            lines.push(advice.to_owned());
        }
        lines.extend(self.kept.iter().map(|path| format!("previous contents kept in {path}")));
        lines.extend(self.cluster_id.iter().map(|id| format!("the new cluster has the id {id}")));
        if self.needs_own_archive {
            lines.push("it needs its own archive: run `millrace archive fork OLD NEW`".to_owned());
        }
        let last = match (self.action, self.dry_run) {
            (Action::Fork, true) => "would make the directories part of a new cluster",
            (Action::Fork, false) => {
                "start the nodes, once this command has run on every host with a copy"
            }
            (Action::Salvage, true) => "would salvage the logs and rebuild the register",
            (Action::Salvage, false) => {
                "salvaged the logs; start the nodes and restart all clients"
            }
            (Action::SetAside, true) => "would set the forked logs aside",
            (Action::SetAside, false) => "set the forked logs aside; start the nodes",
            (Action::RebuildRegister, true) => "would rebuild the register",
            (Action::RebuildRegister, false) => "rebuilt the register; start the nodes",
            _ if self.incomplete.is_empty() => {
                "nothing to do: the register and the logs are intact"
            }
            _ => "nothing to do: the other replicas repair these logs once the nodes run",
        };
        lines.push(last.to_owned());
        lines.join("\n")
    }
}

impl Stream {
    fn of(loss: StreamLoss) -> Self {
        let raw = |range: &Range<Offset>| range.start.0..range.end.0;
        let system = match loss.stream {
            StreamId::CATALOG => "(catalog)",
            StreamId::AUDIT => "(audit)",
            _ => "(retention)",
        };
        Self {
            stream: loss.stream.0,
            name: loss.name.unwrap_or_else(|| system.to_owned()),
            renamed: loss.is_renamed,
            lost: loss.lost.iter().map(raw).collect(),
            left_behind: loss.left_behind.iter().map(raw).collect(),
            served: (!loss.stream.is_system()).then(|| raw(&loss.kept)),
            trimmed_through: loss.trimmed_through.0,
            last_version: loss.last_version.0,
            retained_forever: loss.is_retained_forever,
            unreadable_table: loss.is_unreadable_table,
            may_lack_keys: loss.may_lack_keys,
        }
    }

    fn text(&self) -> String {
        let Self { stream, name, lost, left_behind, last_version, .. } = self;
        let parts = [
            self.renamed.then(|| "original name lost".to_owned()),
            (!lost.is_empty()).then(|| format!("lost offsets {lost:?}")),
            (!left_behind.is_empty())
                .then(|| format!("{left_behind:?} only in the kept directory")),
            self.served.as_ref().map(|served| format!("serves {served:?}")),
            Some(format!("last known version v{last_version}")),
            self.retained_forever.then(|| "no known policy: now retained forever".to_owned()),
            self.unreadable_table
                .then(|| "lacks rows: drop the table, and create it again".to_owned()),
            self.may_lack_keys.then(|| "lacks earlier keys, if it was compacted".to_owned()),
        ];
        format!(
            "{name} (s{stream}): {}",
            parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
        )
    }
}
