//! `serve --policy`. `scripts/interop permissions` has the check with a third-party Kafka client.

mod api_cells;
mod audit;
mod backup;
mod batches;
mod cluster;
mod http_cells;
mod ids;
mod kafka_batches;
mod kafka_cells;
mod limits;
mod matrix;
mod native_cells;
mod reload;
mod revocation;
mod rig;
mod start;
mod threads;
mod work;
