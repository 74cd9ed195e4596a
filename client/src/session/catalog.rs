//! Runs the calls that look up, list and create streams.
//!
//! ```text
//!  call --> read version R --> ReadCatalog at a node, at least R --.--> list, resolve
//!                ^         `-> pull the whole catalog through R ---+--> create: commit at R --> find the id
//!                `------- conflict, exists: another client took the name or id ---'
//! ```
//!
//! The session builds its own replica only if a caller wants all of it, or if the nodes cannot serve a
//! lookup: a release is too old, the result too large, or the catalog damaged. From then on it sends no more
//! lookups.

mod follow;
pub(super) mod state;
mod watch;

use core::time::Duration;

use common::catalog::{Catalog, Kind, check_name};
use common::internal::{LOOKUP_STREAMS_MAX, NewStream, Selector};
use common::message::CatalogExcerpt;
use common::{Code, Cx, Endpoint, Refusal, StreamId, Version};

use self::state::{CatalogWork, Extent, IdSource, Want};
use super::ids::{CallId, Item, Key, Owner};
use super::operation::state::{Operation, Work};
use super::request::state::Ask;
use super::results::Response;
use super::state::{Session, Task};
use crate::{Error, Transaction};

impl Session {
    /// Like [`Session::create_stream`], for any kind.
    pub fn create_stream_of_kind(&mut self, cx: &mut Cx<'_>, call: CallId, name: &str, kind: Kind) {
        self.create_new(cx, call, NewStream { name: name.to_owned(), kind, properties: None });
    }

    pub(crate) fn create_new(&mut self, cx: &mut Cx<'_>, call: CallId, new: NewStream) {
        if let Err(refusal) = check_name(&new.name) {
            return self.complete(call, Err(refusal.into()));
        }
        self.submit_catalog(cx, call, Want::Create(new, IdSource::Proxy));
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

    /// For a call that has just used the session's own replica.
    pub(crate) fn catalog_with_version(&self) -> (Version, Catalog) {
        (self.catalog.replica.through, self.known_catalog().clone())
    }

    pub(super) fn submit_catalog(&mut self, cx: &mut Cx<'_>, call: CallId, want: Want) {
        let work = CatalogWork {
            needs_replica: matches!(want, Want::Replicate),
            want,
            read_version: None,
            at_least: None,
            excerpt: None,
        };
        self.submit(cx, call, Task::Operation(Work::Catalog(work)));
    }

    pub(super) fn place_catalog(&mut self, cx: &mut Cx<'_>, key: Key) {
        let has_replica = self.catalog.extent == Extent::Whole;
        let (assigns_ids, seen) = (self.cluster.assigns_ids(), self.catalog.seen);
        let work = self.catalog_work(key);
        let Some(read_version) = work.read_version else {
            work.excerpt = None;
            work.at_least = None;
            return self.ask_for_operation(cx, key, Ask::ReadVersion);
        };
        if let Want::Create(_, source) = &mut work.want
            && (!assigns_ids || *source != IdSource::Proxy)
        {
            *source = IdSource::Session(StreamId::ZERO);
            work.needs_replica = true;
            work.excerpt = None;
        }
        // A lookup may have been served beyond its read version.
        let at_least = *work.at_least.get_or_insert(read_version.max(seen));
        let served_through = work.excerpt.as_ref().map(|excerpt| excerpt.through);
        if served_through.is_none() {
            if !work.needs_replica && !has_replica {
                let lookup = work.want.lookup(at_least);
                if lookup.selectors.len() <= LOOKUP_STREAMS_MAX {
                    return self.ask_for_operation(cx, key, Ask::Catalog(Box::new(lookup)));
                }
            }
            self.set_catalog_extent(cx, Extent::Whole);
        }
        let version = served_through.unwrap_or(at_least);
        let is_behind = self.catalog.replica.through < version;
        if is_behind && (served_through.is_none() || self.watches_deletions()) {
            return self.follow_catalog(cx, version);
        }
        self.catalog.seen = self.catalog.seen.max(version);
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
        let result = match want {
            Want::Replicate | Want::Lookup(_) => {
                Ok(excerpt.map_or(Response::Retained, Response::Catalog))
            }
            Want::List => Ok(Response::Streams(catalog().iter().map(owned).collect())),
            Want::ListDeleted => Ok(Response::Streams(catalog().deleted().map(owned).collect())),
            Want::Resolve(name) => Ok(Response::Resolved(catalog().find(&name))),
            Want::Delete(_) => return self.place_deletion(cx, key, &catalog(), read_version),
            Want::Create(new, _) => return self.create(cx, key, &new, &catalog(), read_version),
            Want::Created(name, version) => {
                let found = match excerpt {
                    Some(excerpt) => {
                        excerpt.streams.iter().find(|of| of.name == name).map(|of| of.id)
                    }
                    None => self.catalog.replica.find_at(&name, version),
                };
                let detail = format!("a restore has taken back the creation of {name:?}");
                found
                    .map(Response::Created)
                    .ok_or_else(|| Error::new(Code::AbandonedVersion, detail))
            }
        };
        self.finish_operation(key, result);
    }

    fn create(
        &mut self,
        cx: &mut Cx<'_>,
        key: Key,
        new: &NewStream,
        catalog: &Catalog,
        read_version: Version,
    ) {
        if let Some(stream) = catalog.find(&new.name) {
            let detail = format!("stream {:?} already exists as {stream}", new.name);
            return self.finish_operation(key, Err(Error::new(Code::StreamExists, detail)));
        }
        let records = match &mut self.catalog_work(key).want {
            Want::Create(_, IdSource::Session(id)) => {
                *id = catalog.next_id();
                new.records(catalog, *id)
            }
            _ => new.request_records(),
        };
        let mut transaction = Transaction::new();
        for (stream, record) in &records {
            transaction.record(*stream, record);
        }
        self.commit_for_operation(cx, key, transaction, read_version);
    }

    /// The proxy for a commit that creates a stream. With the same one for all clients, concurrent creations
    /// get different ids.
    pub(super) fn proxy_for_creation(&self, owner: Owner) -> Option<Endpoint> {
        let Owner::Operation(key) = owner else { return None };
        match &self.operations.get(&key)?.work {
            Work::Catalog(CatalogWork { want: Want::Create(_, IdSource::Proxy), .. }) => {
                self.cluster.first_proxy()
            }
            _ => None,
        }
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
        let Want::Create(new, source) = &mut work.want else {
            return self.handle_deletion_verdict(cx, key, result);
        };
        match (result, *source) {
            (Ok(Response::Committed(committed)), IdSource::Proxy) => {
                let version = committed.position.version;
                work.want = Want::Created(core::mem::take(&mut new.name), version);
                work.read_version = Some(version);
                work.at_least = None;
                work.excerpt = None;
                // The commit may have taken until the deadline.
                operation.deadline = cx.now.plus(Duration::from_millis(cx.knobs.client_timeout_ms));
                self.alarms.set(Item::Operation(key), operation.deadline);
                self.ready.insert(Item::Operation(key));
                return;
            }
            (Ok(_), IdSource::Session(id)) => {
                return self.finish_operation(key, Ok(Response::Created(id)));
            }
            (Ok(other), IdSource::Proxy) => panic!("{other:?} answers no commit"),
            // The commit has reached a proxy of an earlier release.
            (Err(error), IdSource::Proxy) if error.code() == Code::SystemStream => {
                *source = IdSource::Session(StreamId::ZERO);
            }
            // Only the next lookup tells whether the name was taken, or just the id.
            (Err(error), _)
                if matches!(error.code(), Code::Conflict | Code::TooOld | Code::StreamExists) => {}
            (Err(error), _) => return self.finish_operation(key, Err(error)),
        }
        work.read_version = None;
        self.retry_operation(cx, key);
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
