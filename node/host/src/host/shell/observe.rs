//! Collects the status from the shell's parts, and feeds the monitor with it.

use std::time::Instant;

use common::message::StatusReply;
use common::wire::Envelope;
use common::{Endpoint, Epoch, RequestId, Role};
use node::internal::Input;
use status::Status;

use super::Shell;
use crate::host::archive::ArchiveThreads;
use crate::host::damage_file::KnownDamage;
use crate::host::mesh::Mesh;
use crate::host::monitor::{SUMMARY_REQUEST, clock_ms};
use crate::host::register::RegisterThread;
use crate::host::{process, space};

impl Shell {
    pub(super) fn handle_status(&mut self, to: Endpoint, request: RequestId) {
        let wants_summary = to.role == Role::Node && request == SUMMARY_REQUEST;
        let summary = wants_summary.then(|| self.monitor.encoded_summary()).flatten();
        let json = summary.unwrap_or_else(|| self.report().to_json().to_string());
        let from = self.machine.node().peer().endpoint(Role::Node);
        let message = StatusReply { request, json }.into();
        self.peers.send(&Envelope { from, to, epoch: Epoch::ZERO, message });
    }

    /// The node's status.
    pub(super) fn report(&mut self) -> Status {
        let mut report = self.local_report();
        report.health = Some(self.monitor.overview(report.clone()).health());
        report.process = process::internal::usage();
        report
    }

    /// The part of it that needs no other nodes, and not the times of all threads.
    fn local_report(&mut self) -> Status {
        // In this order, a register counts as reachable only once its value was checked.
        let register = self.register.as_ref().map(RegisterThread::report);
        self.take_register_probe();
        let mut status = self.machine.report();
        status.space = node::internal::space(self.machine.node(), self.machine.knobs());
        status.memory = cli_support::memory::status(self.machine.knobs().memory);
        self.disk.report(&mut status);
        self.meters.report(&mut status);
        self.network.report(&mut status);
        self.peers.report(&mut status);
        self.credentials.report(&mut status);
        self.services.all().for_each(|service| service.report(&mut status));
        status.register = register;
        status.cluster = self.mesh.as_ref().map(Mesh::report);
        self.monitor.report(&mut status);
        status.clock_ms = Some(clock_ms());
        status.proxy_threads = self.jobs.report();
        status.counters.log_lines_dropped = crate::stderr::dropped_count();
        status
    }

    pub(super) fn observe(&mut self, now: Instant) {
        let status = self.local_report();
        let cluster = self.monitor.overview(status);
        self.services.archive.iter().for_each(|archive| archive.note_nodes(&cluster));
        if let Some(enforcer) = &self.services.enforcer {
            enforcer
                .note_space(space::for_compaction(&cluster, self.machine.knobs().segment_bytes));
        }
        self.step(Input::Space(space::for_proxies(&cluster)));
        self.step(Input::LogSizes(space::for_leader(&cluster)));
        self.monitor.observe(now, cluster);
        self.save_damage();
    }

    pub(super) fn save_damage(&mut self) {
        self.damage_file.save_if_changed(KnownDamage {
            segments: self.machine.node().log_server().damaged_segments(),
            archived: self
                .services
                .archive
                .iter()
                .flat_map(ArchiveThreads::damaged_versions)
                .collect(),
        });
    }
}
