//! Everything that a node is started with.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use common::Knobs;
use common::internal::FeatureLevel;
use common::transport::tls::ServerTls;
use common::transport::tls::internal::FileVersions;
use logserver::driver::Options as DriverOptions;

use super::{ApiOptions, ArchiveOptions, GatewayOptions, NetworkOptions, Place, ReloadOptions};
use crate::access::Access;
use crate::register::RegisterOptions;

#[doc(hidden)]
pub struct Config {
    pub directory: PathBuf,
    pub knobs: Knobs,
    pub disk: DriverOptions,
    /// `None` for a standalone node.
    pub place: Option<Place>,
    /// `None` for a node that has joined.
    pub register: Option<RegisterOptions>,
    /// It is read again before each use of the register.
    pub register_password_file: Option<PathBuf>,
    /// The highest level that this node lets the cluster reach.
    pub feature_level_max: FeatureLevel,
    /// How long the loop may poll for work before it sleeps.
    pub idle_poll: Duration,

    pub listen: SocketAddr,
    pub network: NetworkOptions,
    /// Without it, the certificate is that of `place`, or a development one.
    pub tls: Option<ServerTls>,
    /// Further names and addresses for a development certificate.
    pub names: Vec<String>,
    /// Without it, every client may do everything.
    pub access: Option<Access>,
    pub reload: ReloadOptions,
    /// A change of these causes a reload, like that of the TLS files. The versions precede their first read.
    pub watched_files: Vec<(PathBuf, FileVersions)>,

    /// The pause between retention passes. Zero turns them off.
    pub retention_pass: Duration,
    pub archive: Option<ArchiveOptions>,
    pub http: Option<HttpOptions>,
    pub kafka: Option<GatewayOptions>,
    /// Whether a Kafka client needs only one of a certificate and a password.
    pub kafka_takes_either: bool,
    pub api: Option<ApiOptions>,
}

#[derive(Clone, Copy)]
#[doc(hidden)]
pub struct HttpOptions {
    pub listen: SocketAddr,
    /// With the node's certificate.
    pub uses_tls: bool,
    /// Shows records to everyone who reaches the listener.
    pub shows_records: bool,
}
