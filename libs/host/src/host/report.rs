//! What the shell adds to a node's status, and what it counts.

use common::message::StatusReply;
use common::transport::Transport;
use common::wire::Envelope;
use common::{Endpoint, Epoch, Note, RequestId, Role};

use super::enforcer::EnforcerThread;
use super::mesh::Mesh;
use super::monitor::SUMMARY_REQUEST;
use super::register::RegisterThread;
use super::{Host, process};

/// Counts of what happened since the process started.
#[derive(Debug, Default)]
pub(super) struct Meters {
    conflicts: u64,
    versions: u64,
    refusals: u64,
    delivered: u64,
    commit_groups: u64,
}

impl Meters {
    pub(super) fn count(&mut self, by: Endpoint, note: &Note) {
        match note {
            Note::Decided { refused, .. } => self.conflicts += u64::from(*refused),
            Note::Assigned { .. } => self.versions += 1,
            Note::Refused { .. } => self.refusals += 1,
            Note::Delivered { .. } => self.delivered += 1,
            // Exactly one for each flush that made versions durable.
            Note::Durable { .. } => self.commit_groups += 1,
            Note::Phase { epoch, name } => tracing::info!(%epoch, phase = name, "recovery"),
            Note::RecoveryVersion { epoch, recovery_version, first_version } => {
                tracing::info!(%epoch, %recovery_version, %first_version, "recovery version fixed");
            }
            Note::Opened { durable, torn_frames, segments } => {
                tracing::info!(%durable, torn_frames, segments, "the log is open");
            }
            Note::Mended { stream, version, from } => {
                tracing::info!(%stream, %version, %from, "a damaged block was repaired");
            }
            Note::Scrubbed { blocks, damaged } => {
                tracing::info!(blocks, damaged, "the log was read through");
            }
            Note::RoleChanged { role, epoch, began } => tracing::debug!(?role, %epoch, began),
            Note::Serving { epoch } => tracing::info!(%epoch, ?by, "serving"),
            _ => {}
        }
    }
}

impl Host {
    pub(super) fn handle_status(&mut self, to: Endpoint, request: RequestId) {
        let wants_summary = to.role == Role::Node && request == SUMMARY_REQUEST;
        let summary = wants_summary.then(|| self.monitor.encoded_summary()).flatten();
        let json = summary.unwrap_or_else(|| self.report().to_json().to_string());
        let from = self.node.peer().endpoint(Role::Node);
        let message = StatusReply { request, json }.into();
        self.peers.send(&Envelope { from, to, epoch: Epoch::ZERO, message });
    }

    /// The node's status.
    pub(super) fn report(&mut self) -> status::Status {
        let mut report = self.local_report();
        report.health = Some(self.monitor.overview(report.clone()).health());
        report.process = process::internal::usage();
        report
    }

    /// The part of it that needs neither other nodes nor `/proc`.
    pub(super) fn local_report(&mut self) -> status::Status {
        self.await_proxy_jobs();
        let mut report = node::internal::status(&self.node, self.now());
        let verdict = self.readiness.verdict(&self.node, self.now(), &self.knobs);
        report.serving = verdict.is_ok();
        report.not_serving_reason = verdict.err().map(|reason| reason.name().to_owned());
        let verdict = self.readiness.verdict_as_replica(&self.node, self.now(), &self.knobs);
        report.ready = verdict.is_ok();
        report.not_ready_reason = verdict.err().map(|reason| reason.name().to_owned());
        let info = self.disk.driver().info();
        let stats = self.disk.driver().stats();
        report.disk = status::Disk {
            engine: info.to_string(),
            flushes: stats.flushes,
            writes: stats.writes,
            bytes_written: stats.bytes_written,
            reads: stats.reads,
            bytes_read: stats.bytes_read,
            log: status::LogWrites {
                commit_groups: self.meters.commit_groups,
                flushes: stats.log.flushes,
                kernel_writes: stats.log.kernel_writes,
                bytes_written: stats.log.bytes_written,
            },
        };
        report.counters = status::Counters {
            commits: self.node.commit_count(),
            conflicts: self.meters.conflicts,
            versions: self.meters.versions,
            refusals: self.meters.refusals,
            pulls_delivered: self.meters.delivered,
            copied_bytes: self.node.copied_bytes(),
            answers_refused: self.peers.answers_refused(),
            log_lines_dropped: crate::stderr::dropped_count(),
        };
        report.register = self.register.as_ref().map(RegisterThread::report);
        report.cluster = self.mesh.as_ref().map(Mesh::report);
        report.retention = self.enforcer.as_ref().map(EnforcerThread::report);
        report.archive = self.archive_report();
        report.kafka = self.gateway.as_ref().map(|gateway| gateway.status().into());
        report.certificates = self.expiries.report();
        report.reload = self.reloader.report();
        report.permissions = Some(self.access().map(crate::access::Access::report));
        report.connections = self.peers.count();
        report.network = status::Network {
            tcp_connections: self.peers.count_over(Transport::Tcp),
            quic_connections: self.peers.count_over(Transport::Quic),
            connections_max: self.network.connections_max,
            threads: self.network_threads.count(),
        };
        report.proxy_threads = status::ProxyThreads {
            threads: self.proxy_threads.count(),
            jobs: self.proxy_threads.job_count,
        };
        report.answers_waiting_bytes = self.peers.answer_bytes();
        report
    }
}
