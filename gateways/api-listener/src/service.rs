//! What all connections share.

use std::sync::Arc;

use api::{Gateway, Schema};
use axum::Router;
use common::Knobs;
use common::wire::FRAME_BYTES_MAX;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper_util::service::TowerToHyperService;
use millrace_client::{Database, Result};
use tokio::sync::{Semaphore, SetOnce};

use crate::availability::Availability;
use crate::budget::Budget;
use crate::counts::CallCounts;
use crate::shortage::{MemoryProbe, ProcessMemory, Shortage};

pub(crate) const PULLS_MAX: usize = 1024;
/// For the unsent responses of pulls, while the process is near its memory budget.
const SHORT_PULL_BYTES_MAX: usize = 2 << 20;
/// The full size of each of the API's three shares of the memory budget.
const SHARE_BYTES: usize = 512 << 20;
/// The largest charges that may draw on a budget's reserve: of a call, and of a pull's response.
const SMALL_CALL_BYTES: usize = 64 << 10;
const SMALL_RESPONSE_BYTES: usize = 8 << 10;
pub(crate) const HEALTH_PATH: &str = "/grpc.health.v1.Health/";
pub(crate) const REFLECTION_PATH: &str = "/grpc.reflection.";
const STANDARD_REQUEST_BYTES_MAX: usize = 4096;

pub struct Service {
    pub(crate) gateway: SetOnce<Gateway>,
    pub(crate) knobs: Knobs,
    pub(crate) schema: Schema,
    /// Health and reflection.
    pub(crate) standard_services: TowerToHyperService<Router>,
    pub(crate) budget: Budget,
    /// Apart, so that stalled consumers do not stop other calls.
    pub(crate) pull_budget: Budget,
    /// For the large versions that pulls are sending. Apart, so that small ones always pass.
    pub(crate) version_budget: Budget,
    process: ProcessMemory,
    pub(crate) pulls: Arc<Semaphore>,
    pub(crate) availability: Availability,
    pub(crate) counts: CallCounts,
}

impl Service {
    pub fn new(knobs: &Knobs, probe: MemoryProbe) -> anyhow::Result<Self> {
        let availability = Availability::default();
        let of_pulls = Arc::new(Shortage::default());
        // The largest request must fit.
        let bytes_max = knobs.memory.share(SHARE_BYTES).max(FRAME_BYTES_MAX);
        Ok(Self {
            gateway: SetOnce::new(),
            knobs: knobs.clone(),
            schema: Schema::default(),
            standard_services: TowerToHyperService::new(standard_services(&availability)?),
            budget: Budget::new(bytes_max, SMALL_CALL_BYTES, Arc::default()),
            pull_budget: Budget::new(bytes_max, SMALL_RESPONSE_BYTES, of_pulls.clone()),
            version_budget: Budget::new(bytes_max, 0, of_pulls),
            process: ProcessMemory::new(probe),
            pulls: Semaphore::new(PULLS_MAX).into(),
            availability,
            counts: CallCounts::default(),
        })
    }

    /// Runs until [`Service::stop`]. Until it has connected, calls wait briefly and are then refused.
    pub fn run(self: Arc<Self>, connect: BoxFuture<'static, Database>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let set_gateway = |db: &Database| {
                assert!(self.gateway.set(Gateway::new(db.clone())).is_ok(), "it runs once");
            };
            self.availability.run(connect.inspect(set_gateway)).await;
        })
    }

    /// Ends the pulls, and closes each connection once its other calls have their responses.
    pub fn stop(&self) {
        self.availability.stop();
    }

    /// Whether a pull may keep records in memory.
    pub(crate) fn check_memory_for_pull(&self) -> Result<()> {
        if self.process.is_short() {
            self.pull_budget.check_within(SHORT_PULL_BYTES_MAX)
        } else {
            Ok(())
        }
    }

    pub fn status(&self) -> status::Api {
        status::Api { calls: self.counts.to_status() }
    }
}

fn standard_services(availability: &Availability) -> anyhow::Result<Router> {
    let builder = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(api::DESCRIPTOR)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let path =
        |version| format!("{REFLECTION_PATH}{version}.ServerReflection/ServerReflectionInfo");
    let v1 = builder().build_v1()?.max_decoding_message_size(STANDARD_REQUEST_BYTES_MAX);
    let alpha = builder().build_v1alpha()?.max_decoding_message_size(STANDARD_REQUEST_BYTES_MAX);
    let health =
        availability.health_service().max_decoding_message_size(STANDARD_REQUEST_BYTES_MAX);
    Ok(Router::new()
        .route_service(&path("v1"), v1)
        .route_service(&path("v1alpha"), alpha)
        .route_service(&format!("{HEALTH_PATH}{{method}}"), health))
}
