//! Lets the shell run busy proxies on other threads.
//!
//! ```text
//!  event --proxy is here, and has little to do--> stepped at once
//!    `--else--> queue --DispatchProxyJobs--> ProxyJob::run, on any thread --Input::ProxyJob--> outputs
//! ```
//!
//! A job owns its proxy, so the threads share no state. A proxy's events and outputs are delayed, but keep
//! their order. A lightly loaded proxy stays, because each job adds two wake-ups to a commit.

use common::transaction::request_bytes;
use common::{
    Cx, Endpoint, Epoch, Event, IdScope, Knobs, Mark, Output, Prng, Refusal, Role, Time, WallTime,
};
use proxy::Proxy;

use crate::Node;
use crate::internal::{Action, Context, Prepared, SpaceReport};

/// What an event or open request adds to the load, beside its records.
const EVENT_BYTES: u64 = 4 << 10;
/// A queue of this load has [`Node::has_proxy_backlog`].
const QUEUED_BYTES_MAX: u64 = 64 << 20;

/// A proxy with the events that it has to handle.
#[derive(Debug)]
#[must_use = "the proxy is lost with its job"]
pub struct ProxyJob {
    index: u8,
    me: Endpoint,
    epoch: Epoch,
    proxy: Box<Proxy>,
    events: Vec<ProxyEvent>,
    clocks: (Time, WallTime),
    rng: Prng,
    outputs: Vec<Output>,
}

/// An event, with what the shell knows of its request.
#[derive(Clone, Debug)]
pub(crate) struct ProxyEvent {
    pub(crate) event: Event,
    pub(crate) scope: IdScope,
    pub(crate) prepared: Option<Box<Prepared>>,
}

/// A proxy of this node.
#[derive(Clone, Debug)]
pub(crate) struct HostedProxy {
    /// `None` while a job has it.
    proxy: Option<Box<Proxy>>,
    queue: Vec<ProxyEvent>,
    queued_bytes: u64,
    replica_shortage: Option<Refusal>,
}

impl Node {
    /// Makes jobs for each proxy whose open requests reach `load_bytes_min`. A request counts as 4 KiB more
    /// than it has. The shell must then ask for the jobs after its steps.
    #[must_use]
    pub fn with_proxy_jobs(self, load_bytes_min: u64) -> Self {
        Self { job_bytes_min: Some(load_bytes_min), ..self }
    }

    pub(crate) fn next_proxy_job(&mut self, s: &mut Context<'_>) -> Option<ProxyJob> {
        let hosted = self.hosted.as_mut()?;
        let mut waiting = hosted.proxies.iter_mut().filter(|(_, of)| !of.queue.is_empty());
        let (proxy, index, of) =
            waiting.find_map(|(index, of)| Some((of.proxy.take()?, *index, of)))?;
        of.queued_bytes = 0;
        Some(ProxyJob {
            index,
            me: self.peer.endpoint(Role::Proxy(index)),
            epoch: hosted.plan.epoch,
            proxy,
            events: core::mem::take(&mut of.queue),
            clocks: (s.now, s.wall),
            rng: Prng::new(s.rng.next()),
            outputs: Vec::new(),
        })
    }

    pub(crate) fn handle_proxy_job(&mut self, s: &mut Context<'_>, job: ProxyJob) {
        let ProxyJob { index, me, epoch, mut proxy, events, outputs, .. } = job;
        assert!(events.is_empty(), "{me:?} has not handled {} events", events.len());
        if let Some(hosted) = self.hosted.as_mut().filter(|hosted| hosted.plan.epoch == epoch) {
            let of = hosted.proxies.get_mut(&index).expect("a proxy stays for its epoch");
            proxy.set_replica_shortage(of.replica_shortage.clone());
            of.proxy = Some(proxy);
        } else {
            // Its outputs count as delayed messages of the old epoch.
            s.out.push(Action::Mark(Mark::ProxyJobOutdated));
            self.earlier_commits += proxy.commit_stats().transactions;
        }
        self.carry_out(s, me.role, epoch, outputs);
    }

    /// Whether the shell must finish the running jobs before it takes more input.
    #[must_use]
    pub fn has_proxy_backlog(&self) -> bool {
        let mut all = self.hosted.iter().flat_map(|hosted| hosted.proxies.values());
        all.any(|of| of.queued_bytes >= QUEUED_BYTES_MAX)
    }

    /// The transactions that this node's proxies have committed. Exact while no job runs.
    #[must_use]
    pub fn commit_count(&self) -> u64 {
        let current = self.present_proxies().map(|proxy| proxy.commit_stats().transactions);
        self.earlier_commits + current.sum::<u64>()
    }

    pub(crate) fn share_catalog(&mut self) {
        let mut all = self.hosted.iter().flat_map(|hosted| hosted.proxies.values());
        if let Some(proxy) = all.find_map(|of| of.proxy.as_deref()) {
            self.catalog.share_with(proxy);
        }
    }

    pub(crate) fn report_space(&mut self, now: Time, report: &SpaceReport) {
        let all = self.hosted.iter_mut().flat_map(|hosted| hosted.proxies.values_mut());
        for proxy in all.filter_map(|of| of.proxy.as_deref_mut()) {
            proxy.report_space(now, report.clone());
        }
    }

    pub(crate) fn present_proxies(&self) -> impl Iterator<Item = &Proxy> {
        let all = self.hosted.iter().flat_map(|hosted| hosted.proxies.values());
        all.filter_map(|of| of.proxy.as_deref())
    }
}

impl ProxyJob {
    /// The proxy's index in its epoch.
    #[must_use]
    pub const fn index(&self) -> u8 {
        self.index
    }

    /// Handles the events.
    pub fn run(&mut self, knobs: &Knobs) {
        let (now, wall) = self.clocks;
        let mut cx =
            Cx { now, wall, knobs, rng: &mut self.rng, me: self.me, out: &mut self.outputs };
        self.events.drain(..).for_each(|event| event.step(&mut cx, &mut self.proxy));
    }
}

impl ProxyEvent {
    fn step(self, cx: &mut Cx<'_>, proxy: &mut Proxy) {
        proxy.set_id_scope(self.scope);
        proxy.set_prepared(self.prepared);
        proxy.step(cx, self.event);
    }
}

impl HostedProxy {
    pub(crate) fn start(cx: &mut Cx<'_>, mut proxy: Proxy) -> Self {
        proxy.start(cx);
        Self {
            proxy: Some(Box::new(proxy)),
            queue: Vec::new(),
            queued_bytes: 0,
            replica_shortage: None,
        }
    }

    pub(crate) fn step(&mut self, cx: &mut Cx<'_>, event: ProxyEvent, job_bytes_min: Option<u64>) {
        let is_light = |proxy: &Proxy| {
            job_bytes_min.is_none_or(|min| {
                let (count, bytes) = proxy.load();
                count as u64 * EVENT_BYTES + bytes + load_bytes(&event.event) < min
            })
        };
        match &mut self.proxy {
            Some(proxy) if self.queue.is_empty() && is_light(proxy) => event.step(cx, proxy),
            _ => {
                self.queued_bytes += load_bytes(&event.event);
                self.queue.push(event);
            }
        }
    }

    pub(crate) fn set_replica_shortage(&mut self, refusal: Option<Refusal>) {
        if let Some(proxy) = &mut self.proxy {
            proxy.set_replica_shortage(refusal.clone());
        }
        self.replica_shortage = refusal;
    }
}

fn load_bytes(event: &Event) -> u64 {
    let Event::Message { message, .. } = event else { return EVENT_BYTES };
    EVENT_BYTES + message.commit_request().map_or(0, request_bytes)
}
