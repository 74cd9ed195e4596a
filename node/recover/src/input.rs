//! The arguments of `--dir`: locked data directories, and summaries of those on other hosts.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use cli_support::exit::Failure;
use cli_support::units::node_id;
use common::internal::ClusterId;
use common::register::RegisterState;
use common::{Epoch, NodeId, Version};
use logserver::open_read_only;
use logserver::salvage::{Salvage, Survey};
use millrace_host::definition::Definition;
use millrace_host::host::internal::{has_archive, read_register_copy};
use millrace_host::host::{id_in_log, identity_of};
use millrace_host::member::Member;
use serde::{Deserialize, Serialize};

use crate::kept::{kept_path, last_number};

const SUMMARY_FORMAT: u32 = 1;
const SUMMARY_BYTES_MAX: u64 = 256 << 20;
/// No epoch or version reaches this.
const NUMBER_MAX: u64 = 1 << 62;

/// Everything given with `--dir`.
#[derive(Default)]
pub(crate) struct Inputs {
    /// Ascending by node; not empty.
    pub(crate) logs: Vec<Summary>,
    pub(crate) locals: BTreeMap<NodeId, Local>,
}

/// A data directory on this host.
pub(crate) struct Local {
    pub(crate) node: NodeId,
    pub(crate) directory: PathBuf,
    pub(crate) survey: Survey,
    /// `None` if there is no `log/`.
    pub(crate) lock: Option<File>,
}

/// What rebuilding the register needs to know of a log. See [`Survey`] for the fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(crate) format: u32,
    pub(crate) node: u64,
    pub(crate) cluster: Option<String>,
    /// The log's copy of the register, in Base64.
    #[serde(default)]
    pub(crate) register: Option<String>,
    /// Of a node that has joined.
    pub(crate) member: Option<Member>,
    pub(crate) damage: Option<String>,
    pub(crate) has_meta: bool,
    pub(crate) locked: u64,
    pub(crate) member_of: u64,
    pub(crate) published: u64,
    pub(crate) starts: BTreeMap<u64, u64>,
    pub(crate) last: u64,
    pub(crate) known_committed: u64,
    #[serde(default)]
    pub(crate) witness_committed: u64,
    #[serde(default)]
    pub(crate) witness_epoch: u64,
    pub(crate) streams: BTreeMap<u64, Option<u64>>,
    #[serde(default)]
    pub(crate) last_committed: BTreeMap<u64, u64>,
    #[serde(default)]
    pub(crate) trimmed: BTreeMap<u64, u64>,
    #[serde(default)]
    pub(crate) released: Vec<u64>,
    /// Epoch and last version of a salvaged log that has not been swapped in.
    pub(crate) staged: Option<(u64, u64)>,
}

#[derive(Deserialize)]
struct SummaryFile {
    logs: Vec<Summary>,
}

impl Inputs {
    pub(crate) fn read(arguments: &[PathBuf]) -> Result<Self> {
        let mut inputs = Self::default();
        for argument in arguments {
            let named = argument.to_str().filter(|_| !argument.exists()).and_then(|text| {
                let (node, path) = text.split_once('=')?;
                Some((Some(NodeId(node_id(node).ok()?)), Path::new(path)))
            });
            match named.unwrap_or((None, argument)) {
                (node, path) if path.is_dir() => inputs.read_directory(path, node)?,
                (_, path) => inputs.logs.extend(read_summaries(path).map_err(|error| {
                    invalid(format!(
                        "{} is neither a directory nor a summary: {error}",
                        path.display()
                    ))
                })?),
            }
        }
        inputs.logs.sort_by_key(|log| log.node);
        if let Some(pair) = inputs.logs.windows(2).find(|pair| pair[0].node == pair[1].node) {
            return Err(invalid(format!("{} is given twice", pair[0].id())).into());
        }
        let is_valid = |log: &Summary| {
            let numbers = [log.locked, log.last, log.known_committed, log.witness_committed];
            log.format == SUMMARY_FORMAT
                && log.published <= log.locked
                && log.register.is_some() == log.cluster_id().is_some()
                && numbers.iter().all(|number| *number < NUMBER_MAX)
        };
        if inputs.logs.is_empty() || !inputs.logs.iter().all(is_valid) {
            return Err(invalid("a summary is empty, invalid or of another release".into()).into());
        }
        Ok(inputs)
    }

    /// Refuses directories of another cluster.
    pub(crate) fn check_cluster(&self, definition: Option<&Definition>) -> Result<(), Failure> {
        let name = definition.map(|definition| &definition.cluster);
        for log in &self.logs {
            if let Some(cluster) = log.cluster.as_ref().filter(|cluster| Some(*cluster) != name) {
                return Err(Failure::refused(format!(
                    "identity_clash: {} belongs to cluster {cluster:?}; give its --cluster file",
                    log.id()
                )));
            }
        }
        if definition.is_none() && self.logs.len() > 1 {
            return Err(invalid("several nodes need --cluster".into()));
        }
        Ok(())
    }

    /// The directory of a node whose files must change.
    pub(crate) fn local(&self, node: NodeId) -> Result<&Local, Failure> {
        self.locals.get(&node).ok_or_else(|| {
            Failure::refused(format!(
                "recover_needs_directory: the data directory of {node} must be rewritten; mount or copy \
                 it to this host, or give an empty one as --dir {}=DIR if it is lost",
                node.0
            ))
        })
    }

    fn read_directory(&mut self, directory: &Path, named: Option<NodeId>) -> Result<()> {
        let shown = directory.display();
        let identity = identity_of(directory)
            .map_err(|error| Failure::corrupt(format!("corrupt_identity: {error:#}")))?;
        let (node, cluster) = identity.or(named.map(|node| (node, None))).ok_or_else(|| {
            invalid(format!(
                "{shown} has no identity file; restore it, or name a cluster's node as NODE={shown}"
            ))
        })?;
        if named.is_some_and(|named| named != node) {
            return Err(
                Failure::refused(format!("identity_clash: {shown} belongs to {node}")).into()
            );
        }
        if self.locals.contains_key(&node) {
            return Err(invalid(format!("{node} is given twice")).into());
        }
        let log = directory.join("log");
        let lock = log.try_exists()?.then(|| lock(&log)).transpose()?;
        let local =
            Local { node, directory: directory.to_owned(), survey: survey(directory, node)?, lock };
        self.logs.push(Summary::of(&local, cluster)?);
        self.locals.insert(node, local);
        Ok(())
    }

    pub(crate) fn has_archive(&self) -> bool {
        self.locals.values().any(|local| has_archive(&local.directory))
    }
}

impl Summary {
    pub(crate) fn of(local: &Local, cluster: Option<String>) -> Result<Self> {
        let survey = &local.survey;
        let damage = match &survey.halt {
            Some(halt) => Some(halt.detail.clone()),
            // Opening does not read the blocks of sealed segments.
            None => Salvage::first_loss(survey)?
                .map(|(stream, offsets)| format!("records {offsets:?} of {stream} are corrupt")),
        };
        let first = |version: &Version| (*version < Version::MAX).then_some(version.0);
        Ok(Self {
            format: SUMMARY_FORMAT,
            node: local.node.0,
            cluster,
            register: read_register_copy(&local.directory)?
                .map(|copy| BASE64_STANDARD.encode(copy.encode())),
            member: Member::read(&local.directory)?,
            damage,
            has_meta: survey.has_meta,
            locked: survey.locked.0,
            member_of: survey.member_of.0,
            published: survey.published.0,
            starts: survey.starts.iter().map(|(epoch, start)| (epoch.0, start.0)).collect(),
            last: survey.last.0,
            known_committed: survey.known_committed.0,
            witness_committed: survey.witness_committed.0,
            witness_epoch: survey.witness_epoch.0,
            streams: survey.streams.iter().map(|(id, version)| (id.0, first(version))).collect(),
            last_committed: survey.last_committed.iter().map(|(id, last)| (id.0, last.0)).collect(),
            trimmed: survey.trimmed().map(|(id, through)| (id.0, through.0)).collect(),
            released: survey.released.iter().map(|stream| stream.0).collect(),
            staged: staged(local)?,
        })
    }

    pub(crate) const fn id(&self) -> NodeId {
        NodeId(self.node)
    }

    pub(crate) fn register_copy(&self) -> Option<RegisterState> {
        RegisterState::decode(&BASE64_STANDARD.decode(self.register.as_ref()?).ok()?).ok()
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        Some(self.register_copy()?.record()?.id)
    }

    /// The latest epoch that recruited the log or that it caught up in.
    pub(crate) fn epoch(&self) -> Epoch {
        Epoch(self.starts.keys().next_back().copied().unwrap_or(0))
    }

    /// What the log server would answer to a lock of `generation`; zero if it is damaged.
    pub(crate) fn end_of(&self, generation: Epoch) -> Version {
        if self.damage.is_some() || self.epoch() < generation {
            return Version::ZERO;
        }
        let later = self.starts.last_key_value().filter(|(epoch, _)| **epoch > generation.0);
        Version(later.map_or(self.last, |(_, start)| self.last.min(*start)))
    }
}

/// Takes the lock that a node holds on its log directory.
pub(crate) fn lock(log: &Path) -> Result<File> {
    let file = File::open(log).with_context(|| log.display().to_string())?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let what = format!("node_running: {} is in use; stop all nodes first", log.display());
            Err(Failure::unavailable(what).into())
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| log.display().to_string()),
    }
}

/// Reads a log. Another node's files and newer formats are not damage, and are refused.
pub(crate) fn survey(directory: &Path, node: NodeId) -> Result<Survey> {
    let log = directory.join("log");
    let survey = match Survey::read(&log, id_in_log(directory, node)?) {
        Err(error) if error.kind() == ErrorKind::Unsupported => {
            return Err(Failure::refused(error.to_string()).into());
        }
        read => read.with_context(|| log.display().to_string())?,
    };
    if let Some(halt) = survey.halt.as_ref().filter(|halt| halt.reason != "corrupt_log") {
        let what = format!("{}: {}: {}", halt.reason, log.display(), halt.detail);
        return Err(Failure::refused(what).into());
    }
    Ok(survey)
}

/// The epoch and last version of the newest `log.damaged-N`, if it is newer than the log.
fn staged(local: &Local) -> Result<Option<(u64, u64)>> {
    if local.lock.is_none() {
        return Ok(None);
    }
    let log = fs::canonicalize(local.directory.join("log"))?;
    let found = open_read_only(&kept_path(&log, last_number(&log)?), local.node).ok();
    let newer = found.filter(|found| found.member_of > local.survey.published);
    Ok(newer.map(|found| (found.member_of.0, found.last.0)))
}

fn read_summaries(path: &Path) -> Result<Vec<Summary>> {
    let text = io::read_to_string(File::open(path)?.take(SUMMARY_BYTES_MAX))?;
    Ok(serde_json::from_str::<SummaryFile>(text.trim_start_matches('\u{feff}'))?.logs)
}

fn invalid(what: String) -> Failure {
    Failure::usage(format!("recover_input: {what}"))
}
