//! URLs of the form `SCHEME://user:password@host:port,host/path?name=value`.
//!
//! Errors name the place and the rule, never the text: where a password was not percent-encoded, any part
//! of the URL may be a piece of it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cli_support::Secret;
use thiserror::Error;

/// Servers that one URL may name.
pub(super) const HOSTS_MAX: usize = 16;
/// The default of [`ServerUrl::timeout`].
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT_MS: core::ops::RangeInclusive<u64> = 50..=60_000;

/// The parts of a URL with servers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerUrl {
    /// The user name.
    pub user: Option<String>,
    /// The password.
    pub password: Option<Secret>,
    /// Servers in the order in which they are tried. Empty if an option or `PGHOST` names them.
    pub hosts: Vec<(String, u16)>,
    /// The database or key prefix, without the leading slash.
    pub path: String,
    /// `name=value` in the query string; only names that the register knows. A PostgreSQL URL with
    /// one host and no port has an empty `port` here, which lets `PGPORT` apply.
    pub options: BTreeMap<String, String>,
}

/// What is wrong with a URL.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum UrlError {
    /// Neither `file` nor a scheme that is known.
    #[error("the register must be file, file:///PATH, postgres://... or etcd://...")]
    Scheme,
    /// A reserved character stands where it can't be told from a part of the password.
    #[error("@ : / ? # and % in the user and password must be percent-encoded")]
    Encoding,
    /// No server, or too many, or one without a name or with a port that is no number.
    #[error("servers must be a comma-separated list of at most {} host[:port]", HOSTS_MAX)]
    Hosts,
    /// A path that is not absolute: nodes may start in different directories.
    #[error("the register path must be absolute: file:///PATH")]
    Path,
    /// An option that this register does not have.
    #[error("unknown option {0:?} for this kind of URL")]
    Option(String),
    /// An option's value makes no sense.
    #[error("register option {name}: {rule}")]
    Value {
        /// The option.
        name: &'static str,
        /// The allowed values.
        rule: &'static str,
    },
}

/// Options of every scheme.
const COMMON_OPTIONS: &[&str] = &["timeout_ms"];

impl ServerUrl {
    /// Parses the text after `://`, given the default port and the accepted options.
    ///
    /// # Errors
    /// When the URL is invalid.
    pub fn parse(rest: &str, port: u16, is_known: fn(&str) -> bool) -> Result<Self, UrlError> {
        let (place, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (authority, path) = place.split_once('/').unwrap_or((place, ""));
        // An @ or # out here means that the authority was cut off within a password.
        if [query, path].iter().any(|part| part.contains(['@', '#', '?'])) {
            return Err(UrlError::Encoding);
        }
        let (credentials, hosts) = match authority.rsplit_once('@') {
            Some((credentials, hosts)) => (Some(credentials), hosts),
            None => (None, authority),
        };
        let (mut user, mut password) = (None, None);
        if let Some(credentials) = credentials {
            let (name, secret) = match credentials.split_once(':') {
                Some((name, secret)) => (name, Some(secret)),
                None => (credentials, None),
            };
            user = Some(decode(name)?);
            password = secret.map(decode).transpose()?.map(Secret::from);
        }
        let mut options = BTreeMap::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            if !is_known(name) && !COMMON_OPTIONS.contains(&name) {
                if options.contains_key("password") {
                    // The name may be the rest of a password with an unencoded ampersand.
                    let rule = "is followed by an unknown option; write & in a password as %26";
                    return Err(UrlError::Value { name: "password", rule });
                }
                return Err(UrlError::Option(name.to_owned()));
            }
            options.insert(name.to_owned(), decode(value)?);
        }
        let has_port = hosts.contains(':') && !hosts.ends_with(']');
        let hosts = parse_hosts(hosts, port)?;
        if is_known("port") && hosts.len() == 1 && !has_port {
            options.entry("port".to_owned()).or_default();
        }
        let url = Self {
            user: options.remove("user").or(user),
            password: options.remove("password").map(Secret::from).or(password),
            hosts,
            path: options.remove("dbname").unwrap_or(decode(path)?),
            options,
        };
        url.timeout()?;
        Ok(url)
    }

    /// The time limit of one request, including connecting: the option `timeout_ms`.
    ///
    /// # Errors
    /// When it is no number, or out of its range.
    pub fn timeout(&self) -> Result<Duration, UrlError> {
        let Some(text) = self.options.get("timeout_ms") else { return Ok(ANSWER_TIMEOUT) };
        let number = text.parse().ok().filter(|number| ANSWER_TIMEOUT_MS.contains(number));
        let rule = "must be 50 to 60000 milliseconds";
        number.map(Duration::from_millis).ok_or(UrlError::Value { name: "timeout_ms", rule })
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        for (n, (host, port)) in self.hosts.iter().enumerate() {
            let comma = if n > 0 { "," } else { "" };
            write!(f, "{comma}{}:{port}", Bracketed(host))?;
        }
        if let Some(directory) = self.options.get("host").filter(|_| self.hosts.is_empty()) {
            f.write_str(directory)?;
        }
        write!(f, "/{}", self.path)
    }
}

/// A host as URLs have it: an IPv6 address in brackets.
pub struct Bracketed<'a>(pub &'a str);

impl fmt::Display for Bracketed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.contains(':') { write!(f, "[{}]", self.0) } else { f.write_str(self.0) }
    }
}

fn parse_hosts(text: &str, default_port: u16) -> Result<Vec<(String, u16)>, UrlError> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let hosts: Vec<_> = text.split(',').map(|host| parse_host(host, default_port)).collect();
    if hosts.len() > HOSTS_MAX {
        return Err(UrlError::Hosts);
    }
    hosts.into_iter().collect::<Option<_>>().ok_or(UrlError::Hosts)
}

fn parse_host(text: &str, default_port: u16) -> Option<(String, u16)> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b".-_:".contains(&byte);
    let socket_directory = decode(host).ok().filter(|path| path.starts_with('/'));
    if socket_directory.is_none() && (host.is_empty() || !host.bytes().all(is_name)) {
        return None;
    }
    let port = match port {
        "" => default_port,
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    Some((socket_directory.unwrap_or_else(|| host.to_owned()), port))
}

/// Decodes percent-encoding.
///
/// # Errors
/// When an escape is invalid or a reserved character is not escaped.
pub fn decode(text: &str) -> Result<String, UrlError> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        let byte = match byte {
            b'%' => {
                let mut digit = || rest.next().and_then(|byte| char::from(byte).to_digit(16));
                let (high, low) = (digit(), digit());
                let pair = high.zip(low).ok_or(UrlError::Encoding)?;
                u8::try_from(pair.0 << 4 | pair.1).expect("two hex digits")
            }
            b'@' | b'?' | b'#' => return Err(UrlError::Encoding),
            byte => byte,
        };
        out.push(byte);
    }
    // A zero ends strings in the protocols of both.
    let text = String::from_utf8(out).map_err(|_| UrlError::Encoding)?;
    if text.contains('\0') { Err(UrlError::Encoding) } else { Ok(text) }
}
