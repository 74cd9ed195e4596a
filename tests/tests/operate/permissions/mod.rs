//! `serve --policy`. `scripts/interop permissions` has the check with a third-party Kafka client.

mod cluster;
mod kafka_cells;
mod matrix;
mod native_cells;
mod rig;
mod start;
#[expect(dead_code, reason = "the Kafka tests use the rest")]
#[path = "../../kafka/wire.rs"]
mod wire;
mod work;
