//! Code shared by the commands in `millrace` and `bench`.
#![forbid(unsafe_code)]

pub mod child;
pub mod cluster_node;
pub mod connect;
pub mod escape;
pub mod exit;
#[doc(hidden)]
pub mod memory;
pub mod output;
pub mod process;
mod secret;
#[doc(hidden)]
pub mod stream_argument;
pub mod units;
pub use client::discovery::{layout, toml_file};
pub use secret::Secret;

/// The environment variable that sets `serve --register`.
pub const REGISTER_VARIABLE: &str = "MILLRACE_REGISTER";
/// Begins the environment variable of each option of `serve`.
pub const SERVE_VARIABLE_PREFIX: &str = "MILLRACE_SERVE_";
