//! A bucket that is slow, fails, loses responses, writes late, stores wrong bytes and goes down.

use core::cell::RefCell;
use core::ops::Range;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use archive::{Bucket, ErrorKind, Result};
use backup::internal::Creation;
use bytes::Bytes;
use common::{NodeId, Prng, Version};
use futures_channel::oneshot;
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use crate::clock::{MS, Moment};
use crate::random::log_uniform;

const LATENCY_NS_MIN: u64 = MS / 10;
/// The location of the cluster's archive.
pub(super) const LOCATION: &str = "main";
/// Where a manifest has its version.
const VERSION_AT: usize = 60;

/// The server, with all locations.
pub(crate) struct Server {
    objects: BTreeMap<String, Bytes>,
    prng: Prng,
    latency_ns: u64,
    /// The share of requests with a fault, until the run is calm.
    pub(crate) fault_percent: u64,
    pub(crate) down_until: Moment,
    /// This node sees an empty location.
    pub(crate) unmounted: Option<NodeId>,
    now: Moment,
    steps: BTreeMap<(Moment, u64), Step>,
    step_count: u64,
    /// The moments of the steps that the run has yet to schedule.
    unscheduled: Vec<Moment>,
    /// The highest version in a manifest of the cluster's archive.
    pub(crate) archived: Version,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

/// Returns the process that it wakes, if any.
type Step = Box<dyn FnOnce(&mut Server) -> Option<NodeId>>;

/// One process's connection to one location.
pub(super) struct Connection {
    pub(super) server: Rc<RefCell<Server>>,
    pub(super) node: NodeId,
    pub(super) location: String,
}

impl Server {
    pub(super) fn new(mut prng: Prng) -> Self {
        Self {
            objects: BTreeMap::new(),
            latency_ns: log_uniform(&mut prng, LATENCY_NS_MIN, 10 * MS),
            prng,
            fault_percent: 0,
            down_until: Moment::ZERO,
            unmounted: None,
            now: Moment::ZERO,
            steps: BTreeMap::new(),
            step_count: 0,
            unscheduled: Vec::new(),
            archived: Version::ZERO,
            counts: BTreeMap::new(),
        }
    }

    /// Carries out the next step that is due. Returns whether there was one, and the process to wake.
    pub(crate) fn step(&mut self, now: Moment) -> Option<Option<NodeId>> {
        self.now = now;
        let step = self.steps.first_entry().filter(|first| first.key().0 <= now)?.remove();
        Some(step(self))
    }

    pub(crate) fn take_unscheduled(&mut self) -> Vec<Moment> {
        core::mem::take(&mut self.unscheduled)
    }

    pub(crate) const fn use_least_latency(&mut self) {
        self.latency_ns = LATENCY_NS_MIN;
    }

    pub(super) fn unmount(&mut self, node: NodeId, ms: u64) {
        self.unmounted = Some(node);
        self.after(ms * MS, Box::new(|server| server.unmounted.take().and(None)));
    }

    /// Removes an object, or flips one of its bits.
    pub(super) fn damage(&mut self, name: &str) {
        let Some(intact) = self.objects.remove(name).filter(|_| self.prng.chance(1, 2)) else {
            return;
        };
        let mut bytes = Vec::from(intact);
        let at = self.prng.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1;
        self.objects.insert(name.to_owned(), bytes.into());
    }

    /// Damages one of the objects whose names have a prefix, if there are any.
    pub(super) fn damage_any(&mut self, prefix: &str) {
        let names = Vec::from_iter(self.objects.keys().filter(|name| name.starts_with(prefix)));
        if !names.is_empty() {
            let name = (*self.prng.pick(&names)).clone();
            self.damage(&name);
        }
    }

    /// Copies a folder of the cluster's archive to another location.
    pub(super) fn copy(&mut self, folder: &str, location: &str) {
        self.copy_from(LOCATION, folder, location);
    }

    pub(super) fn copy_from(&mut self, source: &str, folder: &str, location: &str) {
        let prefix = format!("{source}/{folder}");
        let copy = |(name, bytes): (&String, &Bytes)| {
            Some((format!("{location}/{folder}{}", name.strip_prefix(&prefix)?), bytes.clone()))
        };
        let copies = Vec::from_iter(self.objects.iter().filter_map(copy));
        self.objects.extend(copies);
    }

    fn after(&mut self, delay_ns: u64, step: Step) {
        let at = self.now.plus_ns(delay_ns);
        self.step_count += 1;
        self.steps.insert((at, self.step_count), step);
        self.unscheduled.push(at);
    }

    fn latency_ns(&mut self) -> u64 {
        let factor = if self.prng.chance(1, 50) { 20 } else { 1 };
        self.prng.between(1, self.latency_ns * factor)
    }

    fn has_fault(&mut self, kind: &'static str) -> bool {
        let has_fault = self.prng.chance(self.fault_percent, 400);
        if has_fault {
            *self.counts.entry(kind).or_default() += 1;
        }
        has_fault
    }

    fn create(&mut self, name: String, mut bytes: Bytes) {
        if !name.contains("/manifests/") {
            if bytes.len() > 8 && self.has_fault("bucket.wrong_bytes") {
                bytes.truncate(bytes.len() - 1);
            }
        } else if name.starts_with(LOCATION) && !self.objects.contains_key(&name) {
            let version =
                u64::from_le_bytes(*bytes[VERSION_AT..].first_chunk().expect("it is a manifest"));
            self.archived = self.archived.max(Version(version));
        }
        self.objects.entry(name).or_insert(bytes);
    }
}

impl Connection {
    pub(super) fn replace(&self, name: &str, bytes: Bytes) -> LocalBoxFuture<'static, Result<()>> {
        let name = self.full_name(name);
        self.request(move |server| drop(server.objects.insert(name, bytes)))
    }

    pub(super) fn create_new(
        &self,
        name: &str,
        bytes: Bytes,
    ) -> LocalBoxFuture<'static, Result<Creation>> {
        let name = self.full_name(name);
        self.request(move |server| {
            let exists = server.objects.contains_key(&name);
            server.objects.entry(name).or_insert(bytes);
            if exists { Creation::Exists } else { Creation::Created }
        })
    }

    /// Of all objects below a folder.
    pub(super) fn sizes(
        &self,
        folder: String,
    ) -> LocalBoxFuture<'static, Result<BTreeMap<String, u64>>> {
        let prefix = self.full_name(&folder) + "/";
        self.request(move |server| {
            let size = |(name, bytes): (&String, &Bytes)| {
                Some((format!("{folder}/{}", name.strip_prefix(&prefix)?), bytes.len() as u64))
            };
            server.objects.range(prefix.clone()..).map_while(size).collect()
        })
    }

    fn request<T: 'static>(
        &self,
        apply: impl FnOnce(&mut Server) -> T + 'static,
    ) -> LocalBoxFuture<'static, Result<T>> {
        let ((respond, response), node) = (oneshot::channel(), self.node);
        let arrive = move |server: &mut Server| {
            let result = if server.now < server.down_until || server.has_fault("bucket.refused") {
                None
            } else if server.has_fault("bucket.late") {
                let delay_ns = log_uniform(&mut server.prng, MS, 2_000 * MS);
                server.after(delay_ns, Box::new(|server| Some(apply(server)).and(None)));
                None
            } else {
                Some(apply(server)).filter(|_| !server.has_fault("bucket.response_lost"))
            };
            let delay_ns = server.latency_ns();
            server.after(delay_ns, Box::new(move |_| respond.send(result).ok().map(|()| node)));
            None
        };
        let mut server = self.server.borrow_mut();
        let delay_ns = server.latency_ns();
        server.after(delay_ns, Box::new(arrive));
        response
            .map(|result| {
                result.ok().flatten().ok_or_else(|| ErrorKind::Unavailable.with("no response"))
            })
            .boxed_local()
    }

    fn full_name(&self, name: &str) -> String {
        let is_mounted = self.server.borrow().unmounted != Some(self.node);
        format!("{}/{name}", if is_mounted { &self.location } else { "local" })
    }
}

impl Bucket for Connection {
    fn read(
        &self,
        name: String,
        range: Option<Range<u64>>,
    ) -> LocalBoxFuture<'static, Result<Option<Bytes>>> {
        let name = self.full_name(&name);
        self.request(move |server| {
            let bytes = server.objects.get(&name)?;
            let Range { start, end } = range.unwrap_or(0..u64::MAX);
            let within = |at: u64| at.min(bytes.len() as u64) as usize;
            Some(bytes.slice(within(start)..within(end)))
        })
    }

    fn create(&self, name: String, bytes: Bytes) -> LocalBoxFuture<'static, Result<()>> {
        let name = self.full_name(&name);
        self.request(move |server| server.create(name, bytes))
    }

    fn list(&self, folder: String) -> LocalBoxFuture<'static, Result<Vec<String>>> {
        let prefix = self.full_name(&folder) + "/";
        self.request(move |server| {
            let within = server
                .objects
                .range(prefix.clone()..)
                .map_while(|(name, _)| name.strip_prefix(&prefix));
            let children = BTreeSet::from_iter(within.filter_map(|rest| rest.split('/').next()));
            children.into_iter().map(|child| format!("{folder}/{child}")).collect()
        })
    }

    fn delete(&self, names: Vec<String>) -> LocalBoxFuture<'static, Result<()>> {
        let names = Vec::from_iter(names.iter().map(|name| self.full_name(name)));
        self.request(move |server| {
            let count = names.iter().filter_map(|name| server.objects.remove(name)).count();
            *server.counts.entry("bucket.deleted").or_default() += count as u64;
        })
    }

    fn location(&self) -> String {
        self.location.clone()
    }

    fn open(&self, location: &str) -> Result<Rc<dyn Bucket>> {
        Ok(Rc::new(Self {
            server: self.server.clone(),
            node: self.node,
            location: location.to_owned(),
        }))
    }
}
