//! Connection settings for PostgreSQL, resolved as libpq resolves them.
//!
//! ```text
//! flags  >  URL  >  PG* variables  >  ~/.pgpass, ~/.postgresql/
//! ```
//!
//! tokio-postgres reads neither variables nor files and knows only three of the six TLS modes.

mod common_name;
mod parameters;
mod passfile;
mod tls;

use std::ffi::OsString;
use std::net::IpAddr;
use std::time::Duration;

use rustls::ClientConfig;
use tokio_postgres::Config;
use tokio_postgres::config::{ChannelBinding, LoadBalanceHosts, SslMode, TargetSessionAttrs};

use self::parameters::Parameters;
use crate::url::{HOSTS_MAX, ServerUrl, UrlError};
use crate::{Secret, SettingsError, TlsFiles};

const POSTGRES_PORT: u16 = 5432;

/// The default socket directories of common libpq builds: `localhost` in a password file.
const DEFAULT_SOCKETS: [&str; 3] = ["/var/run/postgresql", "/run/postgresql", "/tmp"];

/// How to connect.
pub struct Settings {
    /// Never empty.
    pub servers: Vec<Server>,
    /// The TLS client, unless all attempts are plaintext.
    pub tls: Option<ClientConfig>,
    /// The URL with its omitted parts filled in.
    pub url: ServerUrl,
}

/// One host. Each has its own configuration, since the password and the use of TLS may differ.
pub struct Server {
    /// Address, credentials and session options.
    pub config: Config,
    /// The TLS modes to try, in order.
    pub attempts: &'static [SslMode],
}

struct Host {
    name: String,
    address: Option<IpAddr>,
    port: u16,
}

impl Settings {
    /// Checks all parameters and reads the files that they name.
    ///
    /// # Errors
    /// When a parameter or a file is unusable.
    pub fn resolve(
        url: &ServerUrl,
        password: Option<&Secret>,
        tls_files: Option<&TlsFiles>,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, SettingsError> {
        let parameters = Parameters::gather(url, environment)?;
        let (attempts, tls) = tls::configure(&parameters, tls_files)?;
        let hosts = hosts(url, &parameters)?;
        let url = fill_in(url, &parameters, &hosts);
        let user = url.user.clone().or_else(|| whoami::username().ok());
        let user =
            user.ok_or_else(|| parameters.error("user", "is required: this uid has no name"))?;
        let database = if url.path.is_empty() { &user } else { &url.path };
        let password = password.or(url.password.as_ref()).map(Secret::reveal);
        let password = password.or(parameters.text("password"));
        let passfile = parameters.file("passfile", ".pgpass").filter(|_| password.is_none());
        let passfile = passfile.as_deref().and_then(passfile::read).unwrap_or_default();
        // An unreachable host must leave time for the others.
        let count = u32::try_from(hosts.len()).expect("at most HOSTS_MAX");
        let shared = shared_config(&parameters, url.timeout()? / count)?;
        let server = |Host { name, address, port }| {
            let mut config = shared.clone();
            config.host(&name).port(port).user(&user).dbname(database);
            if let Some(address) = address {
                config.hostaddr(address);
            }
            let listed = if DEFAULT_SOCKETS.contains(&name.as_str()) { "localhost" } else { &name };
            let stored = passfile::find(&passfile, [listed, &port.to_string(), database, &user]);
            if let Some(password) = password.or(stored.as_deref()) {
                config.password(password);
            }
            // `sslmode` does not apply to Unix sockets. The CA flag always demands TLS.
            let is_exempt = name.starts_with('/') && address.is_none() && tls_files.is_none();
            Server { config, attempts: if is_exempt { tls::PLAINTEXT } else { attempts } }
        };
        Ok(Self { servers: hosts.into_iter().map(server).collect(), tls, url })
    }
}

/// Parses the text after `postgres://`.
///
/// # Errors
/// When the URL is invalid.
pub fn parse_url(rest: &str) -> Result<ServerUrl, UrlError> {
    ServerUrl::parse(rest, POSTGRES_PORT, parameters::is_parameter)
}

/// Looks up a variable of this process. `HOME` falls back to the user database.
#[must_use]
pub fn process_environment(name: &str) -> Option<OsString> {
    match name {
        "HOME" => std::env::home_dir().map(OsString::from),
        _ => std::env::var_os(name),
    }
}

/// The TLS modes to try and their client, from the URL's `ssl*` options alone, for other databases.
///
/// # Errors
/// When an option or a file is unusable.
pub fn tls_of(
    url: &ServerUrl,
) -> Result<(&'static [SslMode], Option<ClientConfig>), SettingsError> {
    let environment = |name: &str| std::env::var_os(name).filter(|_| name == "SSL_CERT_FILE");
    tls::configure(&Parameters::gather(url, &environment)?, None)
}

fn hosts(url: &ServerUrl, parameters: &Parameters) -> Result<Vec<Host>, UrlError> {
    const PORTS: &str = "must be one port number, or one for each host";
    const ADDRESSES: &str = "must be one IP address for each host";
    let (mut names, mut ports): (Vec<_>, Vec<_>) =
        url.hosts.iter().map(|(name, port)| (Some(name.clone()), Some(*port))).unzip();
    if names.is_empty() {
        names = parameters.list("host", "must be a list of hosts")?;
    }
    if parameters.text("port").is_some() && (ports.is_empty() || url.options.contains_key("port")) {
        ports = parameters.list("port", PORTS)?;
    }
    let addresses: Vec<Option<IpAddr>> = parameters.list("hostaddr", ADDRESSES)?;
    if names.is_empty() {
        names.resize(addresses.len(), None);
    }
    let no_host = || parameters.error("host", "is required: set it in the URL or in PGHOST");
    match names.len() {
        0 => return Err(no_host()),
        count if count > HOSTS_MAX => return Err(UrlError::Hosts),
        count if ports.len() > 1 && ports.len() != count => {
            return Err(parameters.error("port", PORTS));
        }
        count if !addresses.is_empty() && addresses.len() != count => {
            return Err(parameters.error("hostaddr", ADDRESSES));
        }
        _ => {}
    }
    let host = |(index, name): (usize, Option<String>)| {
        let address = addresses.get(index).copied().flatten();
        let name = name.or(address.map(|address| address.to_string())).ok_or_else(no_host)?;
        let port = ports.get(index).or(ports.first()).copied().flatten().unwrap_or(POSTGRES_PORT);
        Ok(Host { name, address, port })
    };
    names.into_iter().enumerate().map(host).collect()
}

/// Says that a login succeeded in plaintext after it had failed with TLS.
pub fn warn_of_plaintext(tls_failure: &dyn std::fmt::Display) {
    tracing::warn!("connected without TLS, which sslmode=prefer allows, after: {tls_failure}");
}

fn fill_in(url: &ServerUrl, parameters: &Parameters, hosts: &[Host]) -> ServerUrl {
    let mut url = url.clone();
    let text = |option| parameters.text(option).map(str::to_owned);
    url.user = url.user.filter(|user| !user.is_empty()).or_else(|| text("user"));
    if url.path.is_empty() {
        url.path = text("dbname").unwrap_or_default();
    }
    if !parameters.is_in_url("host") || parameters.text("port").is_some() {
        url.hosts = hosts.iter().map(|host| (host.name.clone(), host.port)).collect();
    }
    url
}

/// The settings that are the same for all hosts.
fn shared_config(parameters: &Parameters, connect_max: Duration) -> Result<Config, UrlError> {
    let seconds = |option| {
        parameters.positive(option).map(|count| count.map(u64::from).map(Duration::from_secs))
    };
    let name = parameters.text("application_name").or(parameters.text("fallback_application_name"));
    let mut config = Config::new();
    config
        .application_name(name.unwrap_or("millrace"))
        .target_session_attrs(TargetSessionAttrs::ReadWrite)
        .connect_timeout(seconds("connect_timeout")?.unwrap_or(connect_max).min(connect_max))
        .keepalives(parameters.text("keepalives") != Some("0"))
        .load_balance_hosts(match parameters.text("load_balance_hosts") {
            Some("disable") => LoadBalanceHosts::Disable,
            _ => LoadBalanceHosts::Random,
        })
        .channel_binding(match parameters.text("channel_binding") {
            Some("disable") => ChannelBinding::Disable,
            Some("require") => ChannelBinding::Require,
            _ => ChannelBinding::Prefer,
        });
    if let Some(options) = parameters.text("options") {
        config.options(options);
    }
    if let Some(idle) = seconds("keepalives_idle")? {
        config.keepalives_idle(idle);
    }
    if let Some(interval) = seconds("keepalives_interval")? {
        config.keepalives_interval(interval);
    }
    if let Some(count) = parameters.positive("keepalives_count")? {
        config.keepalives_retries(count);
    }
    if let Some(timeout_ms) = parameters.positive("tcp_user_timeout")? {
        config.tcp_user_timeout(Duration::from_millis(timeout_ms.into()));
    }
    Ok(config)
}
