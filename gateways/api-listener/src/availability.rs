//! Whether the node can serve calls. Health checks report it, and pulls and connections end by it.

use std::time::Duration;

use millrace_client::{Code, Database, Error};
use tokio::sync::{Notify, SetOnce};
use tokio::time::{Instant, sleep, timeout};
use tonic_health::ServingStatus;
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

/// The empty name stands for the whole server.
const SERVICE_NAMES: [&str; 2] = ["", "millrace.v1.Millrace"];
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than a failover.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Pulls outlast an outage for about as long as other calls do.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Availability {
    health: HealthReporter,
    long_outage: Notify,
    stopping: SetOnce<()>,
}

impl Availability {
    /// Probes the cluster until the node stops.
    pub(crate) async fn run(&self, connect: impl Future<Output = Database>) {
        self.report(ServingStatus::NotServing).await;
        tokio::select! {
            () = self.stopping() => {}
            () = async { self.probe(&connect.await).await } => {}
        }
        self.report(ServingStatus::NotServing).await;
        // This ends the calls of `Watch`, which would delay the stop.
        for name in SERVICE_NAMES {
            self.health.clone().clear_service_status(name).await;
        }
    }

    pub(crate) fn stop(&self) {
        let _is_repeat = self.stopping.set(());
    }

    pub(crate) async fn stopping(&self) {
        self.stopping.wait().await;
    }

    /// Waits for a reason to continue a pull on another node.
    pub(crate) async fn end_of_pulls(&self) -> Error {
        let detail = tokio::select! {
            () = self.stopping() => "the node is stopping".to_owned(),
            () = self.long_outage.notified() => {
                format!("the node has not reached its cluster for {OUTAGE_MAX:?}")
            }
        };
        Error::new(Code::Recovering, detail)
    }

    pub(crate) fn health_service(&self) -> HealthServer<HealthService> {
        HealthServer::new(HealthService::from_health_reporter(self.health.clone()))
    }

    async fn probe(&self, db: &Database) {
        let mut reported = ServingStatus::NotServing;
        let mut reached_at = Instant::now();
        loop {
            let status = match timeout(PROBE_TIMEOUT, db.latest_version()).await {
                Ok(Ok(_)) => ServingStatus::Serving,
                Ok(Err(_)) | Err(_) => ServingStatus::NotServing,
            };
            if status == ServingStatus::Serving {
                reached_at = Instant::now();
            } else if reached_at.elapsed() >= OUTAGE_MAX {
                self.long_outage.notify_waiters();
            }
            if std::mem::replace(&mut reported, status) != status {
                self.report(status).await;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn report(&self, status: ServingStatus) {
        for name in SERVICE_NAMES {
            self.health.set_service_status(name, status).await;
        }
    }
}
