//! Follows the catalog stream, and runs the calls that list, resolve and create streams.
//!
//! ```text
//!  call --> read version R --> pull the catalog until through >= R --> list, resolve
//!                                                                 `--> define: commit one record at R
//!                         conflict, exists: another client took the name or id; retry with a new R
//! ```

pub(super) mod state;

use common::catalog::{Catalog, Entry, Kind, check_name};
use common::retention::{Change, Policy};
use common::{Code, Cx, LIFE_VERSIONS_MAX, Refusal, StreamId, Version};

use self::state::{CatalogWork, Want};
use super::ids::{CallId, Item, Key, PullerId};
use super::operation::state::{Operation, Work};
use super::pull::start_check::StartCheck;
use super::pull::state::{PullFrom, Waiter};
use super::request::state::Ask;
use super::results::{Pulled, Response};
use super::state::{Session, Task};
use crate::{Error, Transaction};

/// The most attempts to create a stream. Each conflict means that another client's change has committed.
const DEFINE_ATTEMPTS_MAX: u32 = 32;

impl Session {
    /// Like [`Session::create_stream`], for any kind.
    pub fn create_stream_of_kind(&mut self, cx: &mut Cx<'_>, call: CallId, name: &str, kind: Kind) {
        if let Err(refusal) = check_name(name) {
            return self.complete(call, Err(refusal.into()));
        }
        self.submit_catalog(cx, call, Want::Create(name.to_owned(), kind));
    }

    pub(super) fn submit_catalog(&mut self, cx: &mut Cx<'_>, call: CallId, want: Want) {
        let work = CatalogWork { want, read_version: None, defining: StreamId::ZERO, attempts: 0 };
        self.submit(cx, call, Task::Operation(Work::Catalog(work)));
    }

    /// The catalog as of the last call that read it.
    #[doc(hidden)]
    pub const fn known_catalog(&self) -> &Catalog {
        &self.catalog.catalog
    }

    pub(super) fn place_catalog(&mut self, cx: &mut Cx<'_>, key: Key) -> bool {
        let Some(Operation { work: Work::Catalog(work), .. }) = self.operations.get(&key) else {
            panic!("{key:?} is not about the catalog");
        };
        let Some(read_version) = work.read_version else {
            self.ask_for_operation(cx, key, Ask::ReadVersion);
            return true;
        };
        if self.catalog.through < read_version {
            self.follow_catalog(cx, read_version);
            return true;
        }
        let want = work.want.clone();
        match want {
            Want::List => {
                let all = self.catalog.catalog.iter();
                let streams = all.map(|(name, stream)| (name.to_owned(), stream)).collect();
                self.finish_operation(key, Ok(Response::Streams(streams)));
            }
            Want::ListDeleted => {
                let all = self.catalog.catalog.deleted();
                let streams = all.map(|(name, stream)| (name.to_owned(), stream)).collect();
                self.finish_operation(key, Ok(Response::Streams(streams)));
            }
            Want::Delete(_) => self.place_deletion(cx, key, read_version),
            Want::Resolve(name) => {
                let found = self.catalog.catalog.find(&name);
                self.finish_operation(key, Ok(Response::Resolved(found)));
            }
            Want::Create(name, kind) => self.define(cx, key, name, kind, read_version),
        }
        true
    }

    fn define(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        name: String,
        kind: Kind,
        read_version: Version,
    ) {
        if let Some(stream) = self.catalog.catalog.find(&name) {
            let error = Error::new(
                Code::StreamExists,
                format!("stream {name:?} already exists as {stream}"),
            );
            return self.finish_operation(key, Err(error));
        }
        let stream = self.catalog.catalog.next_id();
        if let Some(Operation { work: Work::Catalog(work), .. }) = self.operations.get_mut(&key) {
            work.defining = stream;
        }
        let mut transaction = Transaction::new();
        transaction
            .record(StreamId::CATALOG, &self.catalog.catalog.creation_of_kind(&name, stream, kind));
        if kind != Kind::Plain {
            // Without a policy, the first cursor would trim it.
            transaction.record(
                StreamId::RETENTION,
                &Change::policy(stream, Policy::UNLIMITED).to_record(),
            );
        }
        self.commit_for_operation(cx, key, transaction, read_version);
    }

    /// Handles the verdict of an operation's commit: a catalog change or a retention change.
    pub(super) fn handle_operation_committed(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        result: Result<Response, Error>,
    ) {
        let Some(operation) = self.operations.get_mut(&key) else { return };
        operation.is_asking = false;
        operation.is_committing = false;
        let Work::Catalog(work) = &mut operation.work else {
            return self.handle_retention_committed(cx, key, result);
        };
        if matches!(work.want, Want::Delete(_)) {
            return self.handle_deletion_verdict(cx, key, result);
        }
        work.attempts += 1;
        match result {
            Ok(_) => {
                let stream = work.defining;
                self.finish_operation(key, Ok(Response::Created(stream)));
            }
            Err(error)
                if matches!(error.code(), Code::Conflict | Code::TooOld | Code::StreamExists)
                    && work.attempts < DEFINE_ATTEMPTS_MAX =>
            {
                work.read_version = None;
                self.retry_operation(cx, key);
            }
            Err(error) => self.finish_operation(key, Err(error)),
        }
    }

    /// Waits for changes of the catalog, which may end pullers.
    pub(super) fn watch_catalog(&mut self, cx: &mut Cx<'_>) {
        if !self.catalog.puller.is_some_and(|puller| self.is_pulling(puller)) {
            self.follow_catalog(cx, Version::ZERO);
        }
    }

    /// Whether the puller may deliver. Its first delivery may wait for the catalog, which needs no proxy.
    pub(super) fn check_start(&mut self, cx: &mut Cx<'_>, id: PullerId) -> Result<bool, Refusal> {
        let puller = self.pullers.get_mut(&id).expect("the caller has looked it up");
        let (start, needed) = match (puller.start_check, puller.deliverable()) {
            (StartCheck::Done, _) | (_, None) => return Ok(true),
            // A fork lies at least a recovery's jump below all later commits, and the catalog's log server
            // may lag this puller's by less than that.
            (StartCheck::Due, Some((start, through))) => {
                (start, through.minus_saturating(LIFE_VERSIONS_MAX))
            }
            (StartCheck::Waiting(needed), Some((start, _))) => (start, needed),
        };
        if start.max(self.catalog.through) < needed {
            puller.start_check = StartCheck::Waiting(needed);
            self.follow_catalog(cx, needed);
            return Ok(false);
        }
        puller.start_check = StartCheck::Done;
        self.catalog.catalog.check_position(start).map(|()| true)
    }

    fn follow_catalog(&mut self, cx: &mut Cx<'_>, read_version: Version) {
        let puller = match self.catalog.puller {
            Some(puller) => puller,
            None => {
                let from = PullFrom::after(vec![StreamId::CATALOG], self.catalog.through);
                let puller = self.insert_puller(cx, from);
                self.catalog.puller = Some(puller);
                puller
            }
        };
        self.want_pull(puller, Waiter::Catalog, read_version);
    }

    /// Handles the result of a catalog pull, and wakes the calls and pullers that wait for it.
    pub(super) fn handle_catalog(&mut self, cx: &mut Cx<'_>, result: Result<Pulled, Error>) {
        let taken = result.and_then(|pulled| self.take_catalog(&pulled));
        for (id, puller) in &mut self.pullers {
            if matches!(puller.start_check, StartCheck::Waiting(_)) {
                // A damaged catalog must not keep intact streams from being read.
                if taken.is_err() {
                    puller.start_check = StartCheck::Done;
                }
                self.ready.insert(Item::Puller(*id));
            }
        }
        let waiting: Vec<Key> = self
            .operations
            .iter()
            .filter(|(_, operation)| matches!(operation.work, Work::Catalog(_)))
            .map(|(key, _)| *key)
            .collect();
        match taken {
            Ok(()) => {
                for key in waiting {
                    self.ready.insert(Item::Operation(key));
                }
                if self.pullers.iter().any(|(id, of)| of.ends_at_deletion && self.is_pulling(*id)) {
                    self.watch_catalog(cx);
                }
            }
            Err(error) => {
                if let Some(puller) = self.catalog.puller.take() {
                    self.close_puller(cx, puller);
                }
                for key in waiting {
                    let operation = &self.operations[&key];
                    if !operation.is_asking {
                        self.finish_operation(key, Err(error.clone()));
                    }
                }
            }
        }
    }

    fn note_deletion(&mut self, version: Version, stream: StreamId) {
        self.catalog.deletions.push((version, stream));
        for (id, puller) in &mut self.pullers {
            if puller.note_deletion(version, stream) {
                self.ready.insert(Item::Puller(*id));
            }
        }
    }

    fn take_catalog(&mut self, pulled: &Pulled) -> Result<(), Error> {
        for batch in &pulled.batches {
            for delivered in batch.records()? {
                self.catalog.catalog.apply(&delivered.record)?;
                let entry = Entry::from_record(&delivered.record)?;
                if entry.is_deletion() {
                    self.note_deletion(batch.version, entry.stream);
                }
            }
        }
        assert!(pulled.through >= self.catalog.through, "the catalog goes backwards");
        self.catalog.through = pulled.through;
        Ok(())
    }
}
