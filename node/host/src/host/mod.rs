//! One node on real hardware: sockets, a log disk, a register and clocks around a `node::Node`.
//!
//! The module `shell` has the event loop. The others are its parts, and know nothing of it.

mod ages;
mod api;
mod archive;
mod catalog_file;
mod certificate;
mod client_queue;
mod config;
mod credentials;
mod damage_file;
mod decoder;
mod directory;
mod disk;
mod enforcer;
mod expiry;
mod forwarded;
mod gateway;
mod groups;
mod guard;
mod http;
mod idle;
mod machine;
mod mesh;
mod monitor;
mod network;
mod peers;
mod register;
mod rejoin;
mod released;
mod reload;
mod report;
mod restored_cursors;
mod row_expiry;
mod service;
mod services;
mod settings;
mod shell;
mod space;
mod table_reads;
mod tables;
mod throttle;
mod timers;
mod watch;
mod workers;

#[doc(hidden)]
pub use self::api::ApiOptions;
#[doc(hidden)]
pub use self::archive::{ArchiveOptions, SystemRuntime};
#[doc(hidden)]
pub use self::gateway::GatewayOptions;
#[doc(hidden)]
pub use self::network::{CONNECTIONS_MAX, CONNECTIONS_MIN, NetworkOptions};
#[doc(hidden)]
pub use self::rejoin::Rejoin;
pub use self::released::{Host, HostOptions, ServeOptions};
#[doc(hidden)]
pub use self::reload::{Hangups, Loader, ReloadOptions};
#[doc(hidden)]
pub use crate::clock::{seed, wall};
#[doc(hidden)]
pub use crate::identity::{
    adopt_log, belong_to, check_format, create_identity, id_in_log, identity_of,
};
pub use crate::member::place::Place;
#[doc(hidden)]
pub use crate::validity::not_after;
pub use cli_support::layout::development_tls;
pub use cli_support::process;

/// For Millrace's own crates. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use super::archive::has_archive;
    pub use super::config::{Config, HttpOptions};
    pub use super::rejoin::RefusedNode;
    pub use super::services::Listeners;
    pub use super::shell::Shell;
    pub use crate::identity::register_copy::{read_register_copy, write_register_copy};
    pub use crate::identity::transfer_directory;
    pub use crate::member::remove_member;
}
