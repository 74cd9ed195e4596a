//! Deletes streams: probe every proxy, commit the deletion, probe every proxy again.
//!
//! A probe is a deletion whose key and id do not match, so it never commits. A proxy refuses it with
//! `unknown_stream` once its catalog includes every earlier acknowledged commit. A proxy whose release
//! predates deletion responds with `stream_exists`. So the first round proves that all proxies support
//! deletion, and the second that none still admits writes. The retention enforcer drops cursors and policies
//! and trims the data.

pub(super) mod state;

use std::collections::{BTreeMap, BTreeSet};

use common::catalog::{Catalog, DELETIONS_MAX, Entry, Kind};
use common::record::Record;
use common::{Code, Cx, Endpoint, StreamId, Version};

use self::state::Deletion;
use super::catalog::state::Want;
use super::cluster::Cluster;
use super::ids::CallId;
use super::operation::step::{AfterCommit, Step};
use super::results::Response;
use super::state::Session;
use crate::{Error, Transaction};

impl Session {
    /// Deletes up to [`DELETIONS_MAX`] streams and their snapshot streams atomically, whatever cursors they
    /// have. Returns [`Answer::Retained`](super::Answer::Retained), or [`Code::UnknownStream`] if one is not
    /// live.
    pub fn delete_streams(&mut self, cx: &mut Cx<'_>, call: CallId, streams: Vec<StreamId>) {
        self.delete(cx, call, Deletion { streams, ..Deletion::default() });
    }

    pub(crate) fn delete_managed(&mut self, cx: &mut Cx<'_>, call: CallId, streams: Vec<StreamId>) {
        self.delete(cx, call, Deletion { streams, is_managed: true, ..Deletion::default() });
    }

    fn delete(&mut self, cx: &mut Cx<'_>, call: CallId, deletion: Deletion) {
        let streams = &deletion.streams;
        if streams.is_empty() {
            return self.complete(call, Ok(Response::Retained));
        }
        if streams.len() > DELETIONS_MAX {
            let detail = format!(
                "cannot delete {} streams at once; the limit is {DELETIONS_MAX}",
                streams.len()
            );
            return self.complete(call, Err(Error::new(Code::LimitExceeded, detail)));
        }
        let want = Want::Delete(Box::new(deletion));
        self.submit_catalog(cx, call, want);
    }

    /// Returns [`Answer::Streams`](super::Answer::Streams) with the deleted streams and their former names,
    /// by id.
    pub fn list_deleted_streams(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.submit_catalog(cx, call, Want::ListDeleted);
    }
}

impl Deletion {
    /// The catalog is known through `read_version`.
    pub(super) fn next_step(
        &mut self,
        catalog: &Catalog,
        cluster: &Cluster,
        read_version: Version,
    ) -> Step {
        if !self.is_committed {
            match entries(catalog, self) {
                Ok(entries) => self.entries = entries,
                Err(error) => return Step::Finish(Err(error)),
            }
        }
        self.is_probing = cluster.view().is_none_or(|view| {
            view.proxies.is_empty()
                || !view.proxies.iter().all(|proxy| self.has_probed(proxy, view.epoch))
        });
        let records = match (self.is_probing, self.is_committed) {
            (true, _) => vec![probe(self.entries[0].clone())],
            (false, false) => self.entries.iter().map(Entry::to_record).collect(),
            (false, true) => return Step::Finish(Ok(Response::Retained)),
        };
        let mut transaction = Transaction::new();
        for record in &records {
            transaction.record(StreamId::CATALOG, record);
        }
        Step::Commit(transaction, read_version)
    }

    /// The next proxy to probe, if it is connected.
    pub(super) fn choose_target(&mut self, cluster: &Cluster) -> Option<Endpoint> {
        let view = cluster.view()?;
        let proxy = *view.proxies.iter().min_by_key(|proxy| self.has_probed(proxy, view.epoch))?;
        self.target = Some((proxy, view.epoch));
        cluster.reaches(proxy).then_some(proxy)
    }

    /// Of a probe or of the deletion. Clears `read_version` if it needs a newer catalog.
    pub(super) fn handle_verdict(
        &mut self,
        result: Result<Response, Error>,
        has_time: bool,
        read_version: &mut Option<Version>,
    ) -> AfterCommit {
        match result {
            Ok(_) => {
                self.is_committed = true;
                self.probed.clear();
            }
            Err(error) if self.is_probing && error.code() == Code::UnknownStream => {
                self.probed.extend(self.target);
            }
            Err(Error::Retry { .. }) if self.is_probing && has_time => {}
            // `unknown_stream` may refer only to a snapshot stream.
            Err(error)
                if matches!(error.code(), Code::Conflict | Code::TooOld | Code::UnknownStream)
                    && !self.is_committed
                    && has_time =>
            {
                *read_version = None;
            }
            Err(error) => return AfterCommit::Finish(Err(explain(error))),
        }
        AfterCommit::Continue
    }
}

/// The deletions of `streams` and their companions, each once.
fn entries(catalog: &Catalog, deletion: &Deletion) -> Result<Vec<Entry>, Error> {
    let Deletion { streams, is_managed, .. } = deletion;
    let companions = streams.iter().flat_map(|stream| catalog.companions(*stream));
    let deletable: BTreeSet<StreamId> = companions.clone().chain(catalog.orphans()).collect();
    let mut entries = BTreeMap::new();
    for stream in streams.iter().copied().chain(companions) {
        let is_internal = catalog.kind(stream) == Some(Kind::Internal);
        if stream.is_system() || (is_internal && !is_managed && !deletable.contains(&stream)) {
            return Err(Error::new(
                Code::SystemStream,
                format!("{stream} is reserved for the system"),
            ));
        }
        let unknown = || Error::new(Code::UnknownStream, format!("stream {stream} does not exist"));
        entries.insert(stream, catalog.deletion(stream).ok_or_else(unknown)?);
    }
    Ok(entries.into_values().collect())
}

fn probe(mut deletion: Entry) -> Record {
    let first = StreamId::FIRST_USER;
    deletion.stream = if deletion.stream == first { first.plus(1) } else { first };
    deletion.to_record()
}

/// A proxy that predates deletion takes the record for a second creation.
fn explain(error: Error) -> Error {
    if error.code() != Code::StreamExists {
        return error;
    }
    Error::new(
        Code::Unsupported,
        "a proxy runs a release that cannot delete streams: upgrade all nodes",
    )
}
