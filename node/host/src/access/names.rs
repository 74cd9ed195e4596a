//! The names of streams. Native messages carry ids, and the node's replica of the catalog may lag.
//!
//! An id keeps its name forever, so names are cached. Missing ones are read from the catalog as of a new
//! read version, which includes every stream whose creation was acknowledged before.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use client::handle::SessionHandle;
use common::StreamId;
use common::catalog::{
    Catalog, Kind, expiry_name, import_name, priority_name, snapshot_name, ttl_name,
};
use common::internal::{LOOKUP_STREAMS_MAX, Selector};
use tokio::sync::mpsc;

use crate::own_client::OwnClient;
use crate::worker::Worker;

/// Persistent, so that other threads get a copy in constant time.
type Map = immutable_chunkmap::map::Map<StreamId, (String, Kind), 32>;

/// What is known of the catalog.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    streams: Map,
    /// Those from before the last eviction. A pull that is in flight still needs its names.
    older: Map,
    /// At most the catalog's next id.
    pub(super) next_id: StreamId,
}

/// An internal stream that has the permissions of another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Companion {
    Snapshot(StreamId),
    Import(StreamId),
    Priority(StreamId),
    Expiry(StreamId),
    Ttl(StreamId),
}

/// The thread that reads the catalog, one lookup at a time.
pub(crate) struct Lookups {
    requests: mpsc::Sender<BTreeSet<StreamId>>,
    responses: mpsc::Receiver<Result<Names, String>>,
    _worker: Worker,
}

impl Names {
    pub(crate) fn merge(&mut self, newer: Self) {
        let added = newer.streams.into_iter().map(|(id, name)| (*id, name.clone()));
        self.streams = self.streams.insert_many(added);
        self.next_id = self.next_id.max(newer.next_id);
    }

    pub(crate) fn get(&self, stream: StreamId) -> Option<&(String, Kind)> {
        self.streams.get(&stream).or_else(|| self.older.get(&stream))
    }

    /// Of the names that were read since the last eviction.
    pub(crate) fn len(&self) -> usize {
        self.streams.len()
    }

    /// Forgets the names that were read before the last eviction.
    pub(crate) fn evict(&mut self) {
        self.older = std::mem::take(&mut self.streams);
    }

    #[cfg(test)]
    pub(crate) fn sample(count: usize) -> Self {
        let streams = (0..count as u64).map(|id| (StreamId(id), (String::new(), Kind::Plain)));
        Self { streams: streams.collect(), ..Self::default() }
    }

    /// The wanted streams, live or deleted, and those whose companions they are.
    pub(super) fn read(catalog: &Catalog, mut wanted: BTreeSet<StreamId>) -> Self {
        let mut streams = BTreeMap::new();
        while let Some(stream) = wanted.pop_first() {
            let name = catalog.name(stream).or_else(|| catalog.deleted_name(stream));
            let Some(name) = name.filter(|name| !name.is_empty()) else { continue };
            streams.insert(stream, (name.to_owned(), catalog.kind(stream).unwrap_or_default()));
            if let Some(
                Companion::Snapshot(owner)
                | Companion::Import(owner)
                | Companion::Priority(owner)
                | Companion::Expiry(owner)
                | Companion::Ttl(owner),
            ) = Companion::of(name)
                && !streams.contains_key(&owner)
            {
                wanted.insert(owner);
            }
        }
        Self {
            streams: streams.into_iter().collect(),
            older: Map::new(),
            next_id: catalog.next_id(),
        }
    }
}

impl Companion {
    pub(super) fn of(name: &str) -> Option<Self> {
        let owner = StreamId(name.strip_prefix("__")?.split_once('/')?.1.parse().ok()?);
        if name == snapshot_name(owner) {
            Some(Self::Snapshot(owner))
        } else if name == expiry_name(owner) {
            Some(Self::Expiry(owner))
        } else if name == ttl_name(owner) {
            Some(Self::Ttl(owner))
        } else if name == priority_name(owner) {
            Some(Self::Priority(owner))
        } else {
            (name == import_name(owner)).then_some(Self::Import(owner))
        }
    }
}

impl Lookups {
    /// `cluster` must connect as a node. It is first used by the first lookup.
    pub(crate) fn start(cluster: OwnClient) -> Result<Self> {
        let ((requests, mut asked), (found, responses)) = (mpsc::channel(1), mpsc::channel(1));
        let _worker = Worker::start("stream-names", async move || {
            while let Some(wanted) = asked.recv().await {
                let _dropped = found.send(look_up(&cluster, wanted).await).await;
            }
        })?;
        Ok(Self { requests, responses, _worker })
    }

    /// The previous lookup must have been answered.
    pub(crate) fn ask(&self, wanted: BTreeSet<StreamId>) {
        // Only a panic, which has been printed, ends the thread early. Held requests then time out.
        let _ended = self.requests.try_send(wanted);
    }

    pub(crate) const fn responses(&mut self) -> &mut mpsc::Receiver<Result<Names, String>> {
        &mut self.responses
    }
}

async fn look_up(cluster: &OwnClient, wanted: BTreeSet<StreamId>) -> Result<Names, String> {
    let client = cluster.try_connect().await.map_err(|error| error.to_string())?;
    read(client.handle(), wanted).await.map_err(|error| error.to_string())
}

async fn read(session: &SessionHandle, wanted: BTreeSet<StreamId>) -> Result<Names, client::Error> {
    let mut names = Names::default();
    // A companion comes with its owner.
    for some in Vec::from_iter(wanted).chunks(LOOKUP_STREAMS_MAX / 4) {
        let selectors = some.iter().copied().map(Selector::Id).chain([Selector::Last]);
        let (catalog, wanted) = (session.look_up(selectors.collect()).await?, some.iter().copied());
        let mut found = Names::read(&catalog, wanted.clone().collect());
        // Only the whole catalog has the names of the streams that the nodes have forgotten.
        if some.iter().any(|id| catalog.deleted_name(*id) == Some("")) {
            found = Names::read(&session.catalog(Catalog::clone).await?, wanted.collect());
        }
        names.merge(found);
    }
    Ok(names)
}
