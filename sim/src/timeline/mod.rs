//! A run's starts, crashes, faults, epochs and failure. Recording them does not change the run.

mod html;

use core::fmt::Write as _;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use common::{Epoch, NodeId, Note, Role};
use serde_json::Value;

use crate::clock::Moment;
use crate::faults::Fault;
use crate::services::is_service;
use crate::workload::FIRST_CLIENT;
use crate::world::Happened;

/// Events kept of the cluster, and as many of applications. The oldest are dropped.
const EVENTS_MAX: usize = 5_000;
/// Commit times kept. The oldest are dropped.
const COMMITS_MAX: usize = 1 << 20;
/// Longer texts of events are truncated.
const TEXT_CHARS_MAX: usize = 300;

/// What happened in one run.
#[derive(Clone, Debug, Default)]
pub struct Timeline {
    names: BTreeMap<NodeId, String>,
    /// Apart from `operations`, so that a busy application does not push out the faults.
    incidents: VecDeque<(u64, Event)>,
    operations: VecDeque<(u64, Event)>,
    count: u64,
    commits: VecDeque<Moment>,
    epoch: Epoch,
    faults_end: Option<Moment>,
    end: Moment,
}

/// One entry of a timeline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    at: Moment,
    row: Row,
    kind: Kind,
    text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Row {
    Epochs,
    /// Faults that hit no single process.
    Cluster,
    Process(NodeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Start,
    Stop,
    Fault {
        ms: u64,
    },
    Epoch(Epoch),
    Notice,
    /// A commit, a write to a store or a log line of an application.
    Operation,
}

/// Shared access to a timeline while its run lasts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recorder(Arc<Mutex<Timeline>>);

impl Timeline {
    /// All events that were kept, in order.
    #[must_use]
    pub fn events(&self) -> Vec<&Event> {
        let mut all: Vec<_> = self.incidents.iter().chain(&self.operations).collect();
        all.sort_unstable_by_key(|(number, _)| *number);
        all.into_iter().map(|(_, event)| event).collect()
    }

    /// An event as one line that is safe to print to a terminal.
    #[must_use]
    pub fn line(&self, event: &Event) -> String {
        format!("{:>11} s  {}: {}", seconds(event.at), self.label(event.row), event.text)
    }

    fn label(&self, row: Row) -> String {
        match row {
            Row::Epochs => "epochs".to_owned(),
            Row::Cluster => "cluster".to_owned(),
            Row::Process(node) => match self.names.get(&node) {
                Some(name) => name.clone(),
                None if node.0 >= FIRST_CLIENT => format!("client {node}"),
                None => node.to_string(),
            },
        }
    }

    fn push(&mut self, at: Moment, row: Row, kind: Kind, text: &str) {
        let list = if kind == Kind::Operation { &mut self.operations } else { &mut self.incidents };
        if list.len() == EVENTS_MAX {
            list.pop_front();
        }
        list.push_back((self.count, Event { at, row, kind, text: printable(text) }));
        self.count += 1;
    }
}

impl Event {
    /// Whether this is an injected fault.
    #[must_use]
    pub const fn is_fault(&self) -> bool {
        matches!(self.kind, Kind::Fault { .. })
    }
}

impl Recorder {
    pub(crate) fn name(&self, node: NodeId, name: &str) {
        self.timeline().names.insert(node, printable(name));
    }

    pub(crate) fn record(&self, at: Moment, row: Row, kind: Kind, text: &str) {
        self.timeline().push(at, row, kind, text);
    }

    pub(crate) fn observe(&self, at: Moment, happened: &Happened) {
        let (node, kind, text) = match happened {
            Happened::Began(peer) | Happened::Crashed(peer, _) if is_service(peer.node) => return,
            // A user's process has recorded it already, ahead of what it did in its first step.
            Happened::Began(peer) if self.timeline().names.contains_key(&peer.node) => return,
            Happened::Began(peer) => (peer.node, Kind::Start, "starts".to_owned()),
            Happened::Crashed(peer, _) => (peer.node, Kind::Stop, "stops".to_owned()),
            Happened::Halted(peer, halt) => {
                (peer.node, Kind::Notice, format!("halts: {}", halt.reason))
            }
            Happened::Note(from, Note::Warning { code, detail }) => {
                (from.node, Kind::Notice, format!("{code}: {detail}"))
            }
            Happened::Note(from, Note::GenerationWritten { epoch }) => {
                return self.begin_epoch(at, *epoch, from.node);
            }
            Happened::Note(_, Note::Acknowledged { client, .. }) if client.role == Role::Client => {
                let commits = &mut self.timeline().commits;
                if commits.len() == COMMITS_MAX {
                    commits.pop_front();
                }
                return commits.push_back(at);
            }
            _ => return,
        };
        self.record(at, Row::Process(node), kind, &text);
    }

    /// Reads the fault's fields by name, so that a new kind of fault needs no code here.
    pub(crate) fn fault(&self, at: Moment, fault: Fault) {
        let json = serde_json::to_value(fault).expect("plain data serializes");
        let fields = json.as_object().and_then(|variant| variant.values().next()?.as_object());
        let (mut row, mut ms, mut text) = (Row::Cluster, 0, fault.kind().replace('_', " "));
        for (name, value) in fields.into_iter().flatten() {
            let number = value.as_u64().unwrap_or_default();
            let _infallible = match (name.as_str(), value) {
                ("node" | "from" | "a", _) => {
                    row = Row::Process(NodeId(number));
                    continue;
                }
                ("ms" | "down_ms", _) => {
                    ms = number;
                    continue;
                }
                ("draw" | "sides", _) => continue,
                ("to" | "b", _) => write!(text, " to {}", NodeId(number)),
                (_, Value::String(word)) => write!(text, " ({})", word.to_lowercase()),
                _ => write!(text, " ({name} {value})"),
            };
        }
        if ms > 0 {
            text = format!("{text} for {ms} ms");
        }
        self.record(at, row, Kind::Fault { ms }, &text);
    }

    pub(crate) fn end_faults(&self, at: Moment) {
        let mut timeline = self.timeline();
        timeline.faults_end = Some(at);
        timeline.push(at, Row::Cluster, Kind::Notice, "faults end");
    }

    pub(crate) fn finish(&self, end: Moment) -> Timeline {
        Timeline { end, ..core::mem::take(&mut *self.timeline()) }
    }

    fn begin_epoch(&self, at: Moment, epoch: Epoch, leader: NodeId) {
        let mut timeline = self.timeline();
        // A leader may learn of its own write after a successor has written.
        if epoch > timeline.epoch {
            timeline.epoch = epoch;
            let text = format!("{epoch} begins, led by {leader}");
            timeline.push(at, Row::Epochs, Kind::Epoch(epoch), &text);
        }
    }

    fn timeline(&self) -> MutexGuard<'_, Timeline> {
        self.0.lock().expect("nothing panics with the lock")
    }
}

/// Escapes the characters that a terminal or a browser would act on, except line feeds.
#[must_use]
pub fn escape_controls(text: &str) -> String {
    let is_bidi = |c| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            c if c != '\n' && (c.is_control() || is_bidi(c)) => escaped.extend(c.escape_default()),
            c => escaped.push(c),
        }
    }
    escaped
}

fn printable(text: &str) -> String {
    let end = text.char_indices().nth(TEXT_CHARS_MAX).map_or(text.len(), |(end, _)| end);
    let rest = if end < text.len() { "..." } else { "" };
    escape_controls(&text[..end]).replace('\n', "\\n") + rest
}

fn seconds(at: Moment) -> String {
    format!("{}.{:06}", at.0 / 1_000_000_000, at.0 / 1000 % 1_000_000)
}
