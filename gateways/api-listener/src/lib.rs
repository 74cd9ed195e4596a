//! Serves the API's connections: gRPC and JSON on one port. The host accepts them, and makes the TLS
//! handshake.
//!
//! ```text
//! http --request--> call: login, limits, body --> api::Gateway --> response: framing, errors
//! ```
//!
//! This crate is for the node only, and may change in any release.
#![forbid(unsafe_code)]
#![doc(hidden)]

mod availability;
mod budget;
mod call;
mod counts;
mod framing;
mod http;
mod login;
mod response;
mod service;
mod shortage;

pub use http::{Served, Socket, serve_router};
pub use login::{Authenticator, Direction, Login, LoginError};
pub use service::Service;
