//! Runs the calls that look up, list and create streams.
//!
//! ```text
//!  call --> read version R --> ReadCatalog at a node, at least R ---.--> list, resolve
//!                          `-> pull the whole catalog through R ----+--> create: commit one record at R
//!                         conflict, exists: another client took the name or id; retry with a new R
//! ```
//!
//! The session builds its own replica only if a caller wants all of it, or if the nodes cannot serve a lookup:
//! their release is too old, or the result too large. From then on it asks them only for the ids of new streams.

mod follow;
pub(super) mod state;
mod watch;

use common::catalog::{Catalog, Kind, check_name};
use common::internal::{LOOKUP_STREAMS_MAX, Selector};
use common::message::CatalogExcerpt;
use common::retention::{Change, Policy};
use common::{Code, Cx, Refusal, StreamId, Version};

use self::state::{CatalogWork, Extent, Want};
use super::ids::{CallId, Key};
use super::operation::state::{Operation, Work};
use super::request::state::Ask;
use super::results::Response;
use super::state::{Session, Task};
use crate::{Error, Transaction};

impl Session {
    /// Like [`Session::create_stream`], for any kind.
    pub fn create_stream_of_kind(&mut self, cx: &mut Cx<'_>, call: CallId, name: &str, kind: Kind) {
        if let Err(refusal) = check_name(name) {
            return self.complete(call, Err(refusal.into()));
        }
        self.submit_catalog(cx, call, Want::Create(name.to_owned(), kind));
    }

    pub(crate) fn look_up(&mut self, cx: &mut Cx<'_>, call: CallId, selectors: Vec<Selector>) {
        self.submit_catalog(cx, call, Want::Lookup(selectors));
    }

    /// Brings [`Session::known_catalog`] up to date.
    pub(crate) fn replicate_catalog(&mut self, cx: &mut Cx<'_>, call: CallId) {
        self.submit_catalog(cx, call, Want::Replicate);
    }

    /// The session's own replica, which is empty until a call has needed it.
    #[doc(hidden)]
    pub const fn known_catalog(&self) -> &Catalog {
        &self.catalog.replica.catalog
    }

    pub(super) fn submit_catalog(&mut self, cx: &mut Cx<'_>, call: CallId, want: Want) {
        let work = CatalogWork {
            needs_replica: matches!(want, Want::Replicate),
            want,
            read_version: None,
            excerpt: None,
            creating: StreamId::ZERO,
        };
        self.submit(cx, call, Task::Operation(Work::Catalog(work)));
    }

    pub(super) fn place_catalog(&mut self, cx: &mut Cx<'_>, key: Key) {
        let has_replica = self.catalog.extent == Extent::Whole;
        let work = self.catalog_work(key);
        let Some(read_version) = work.read_version else {
            work.excerpt = None;
            return self.ask_for_operation(cx, key, Ask::ReadVersion);
        };
        if work.excerpt.is_none() {
            if !work.needs_replica && (!has_replica || matches!(work.want, Want::Create(..))) {
                let lookup = work.want.lookup(read_version);
                if lookup.selectors.len() <= LOOKUP_STREAMS_MAX {
                    return self.ask_for_operation(cx, key, Ask::Catalog(Box::new(lookup)));
                }
            }
            self.set_catalog_extent(cx, Extent::Whole);
        }
        let is_behind = self.catalog.replica.through < read_version;
        if is_behind && (self.catalog_work(key).excerpt.is_none() || self.watches_deletions()) {
            return self.follow_catalog(cx, read_version);
        }
        self.catalog.seen = self.catalog.seen.max(read_version);
        self.decide_catalog(cx, key, read_version);
    }

    /// Continues a call with its excerpt, or else with the replica.
    fn decide_catalog(&mut self, cx: &mut Cx<'_>, key: Key, read_version: Version) {
        let CatalogWork { want, excerpt, .. } = self.catalog_work(key).clone();
        let catalog = || {
            excerpt
                .as_deref()
                .map_or_else(|| self.known_catalog().clone(), CatalogExcerpt::to_catalog)
        };
        let owned = |(name, stream): (&str, StreamId)| (name.to_owned(), stream);
        let response = match want {
            Want::Replicate | Want::Lookup(_) => {
                excerpt.map_or(Response::Retained, Response::Catalog)
            }
            Want::List => Response::Streams(catalog().iter().map(owned).collect()),
            Want::ListDeleted => Response::Streams(catalog().deleted().map(owned).collect()),
            Want::Resolve(name) => Response::Resolved(catalog().find(&name)),
            Want::Delete(_) => return self.place_deletion(cx, key, &catalog(), read_version),
            Want::Create(name, kind) => {
                let catalog = catalog();
                let reserved = match excerpt {
                    Some(excerpt) => excerpt.reserved,
                    None => self.catalog.reservations.reserve(&catalog, &name),
                };
                let Some(reserved) = reserved else {
                    let stream = catalog.find(&name).unwrap_or_default();
                    let detail = format!("stream {name:?} already exists as {stream}");
                    return self.finish_operation(key, Err(Error::new(Code::StreamExists, detail)));
                };
                let stream = reserved.id;
                self.catalog_work(key).creating = stream;
                let mut transaction = Transaction::new();
                transaction.record(StreamId::CATALOG, &reserved.into_creation(name, kind));
                if kind != Kind::Plain {
                    // Without a policy, the first cursor would trim it.
                    let policy = Change::policy(stream, Policy::UNLIMITED);
                    transaction.record(StreamId::RETENTION, &policy.to_record());
                }
                return self.commit_for_operation(cx, key, transaction, read_version);
            }
        };
        self.finish_operation(key, Ok(response));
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
        match result {
            Ok(_) => {
                let stream = work.creating;
                self.finish_operation(key, Ok(Response::Created(stream)));
            }
            // Only the next lookup tells whether the name was taken, or just the id.
            Err(error)
                if matches!(error.code(), Code::Conflict | Code::TooOld | Code::StreamExists) =>
            {
                work.read_version = None;
                self.retry_operation(cx, key);
            }
            Err(error) => self.finish_operation(key, Err(error)),
        }
    }

    fn catalog_work(&mut self, key: Key) -> &mut CatalogWork {
        match self.operations.get_mut(&key) {
            Some(Operation { work: Work::Catalog(work), .. }) => work,
            other => panic!("{key:?} is not about the catalog: {other:?}"),
        }
    }
}

/// Whether a refused lookup may succeed on the session's own replica.
pub(super) fn needs_replica(refusal: &Refusal) -> bool {
    matches!(refusal.code(), Code::Unsupported | Code::LimitExceeded | Code::Corrupt)
}
