//! Compiles the queues between threads with loom's primitives, and runs the models at the end of their files.
#![cfg(test)]
#![expect(
    dead_code,
    unreachable_pub,
    unused_imports,
    reason = "the queues' own crates use the rest"
)]

#[path = "../../../logserver/src/driver/handoff.rs"]
mod handoff;
#[path = "../../../common/src/transport/tcp/queue.rs"]
mod send_queue;
