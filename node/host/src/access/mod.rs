//! Permissions and limits: one policy for native clients, Kafka and HTTP.
//!
//! ```text
//! certificate, SASL user --identity--> Caller --policy--> Grants --native, kafka, http--> allowed
//!                                                                                    `--> denials: the log
//! ```
//!
//! A connection is identified once. Its grants are looked up for every request, so a reload applies to open
//! connections.

mod api;
mod checker;
mod denials;
mod http;
mod identity;
mod kafka;
mod keys;
mod limits;
mod names;
mod native;
mod policy;
mod revocation;
mod shares;
mod usage;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use anyhow::Result;
pub(crate) use api_listener::Direction;
use cli_support::exit::Failure;
use cli_support::toml_file;
use common::transport::tls::ServerTls;
use common::{Code, Refusal};
use kafka_listener::Users;
use rustls::pki_types::CertificateDer;

pub(crate) use self::api::ApiAuthenticator;
pub(crate) use self::checker::{Checker, Permission};
use self::denials::Denials;
pub(crate) use self::denials::Denied;
pub(crate) use self::http::Peer;
use self::identity::Trust;
pub(crate) use self::identity::{Caller, Principal, Protocol};
pub(crate) use self::kafka::KafkaAdmission;
pub(crate) use self::names::{Lookups, Names};
pub(crate) use self::native::Verdict;
pub(crate) use self::policy::Grants;
use self::policy::Policy;
pub(crate) use self::revocation::{Revocation, Verifier};
use self::usage::Accounts;
pub(crate) use self::usage::{Account, Slot};

/// The policy in force. Cheap to clone.
#[derive(Clone)]
pub struct Access(Arc<Shared>);

struct Shared {
    policy_file: PathBuf,
    users_file: Option<PathBuf>,
    loaded: RwLock<Loaded>,
    denials: Mutex<Denials>,
    accounts: Accounts,
    cursor_shares: Mutex<Arc<shares::CursorShares>>,
}

struct Loaded {
    policy: Policy,
    users: Option<Arc<Users>>,
    /// Set by [`Access::trust`], before any listener accepts.
    trust: Option<Arc<Trust>>,
    /// The `tls_name` of each node of the cluster.
    members: Arc<[String]>,
}

impl Access {
    /// Reads the policy and the SASL users. `None` without a policy.
    ///
    /// # Errors
    /// If a file is unreadable or wrong.
    pub fn open(policy_file: Option<&Path>, users_file: Option<&Path>) -> Result<Option<Self>> {
        let Some(policy_file) = policy_file else { return Ok(None) };
        let policy = read_policy(policy_file)?;
        let users = users_file.map(read_users).transpose()?.map(Arc::new);
        Ok(Some(Self(Arc::new(Shared {
            policy_file: policy_file.to_owned(),
            users_file: users_file.map(Path::to_owned),
            loaded: RwLock::new(Loaded { policy, users, trust: None, members: Arc::default() }),
            denials: Mutex::default(),
            accounts: Accounts::default(),
            cursor_shares: Mutex::default(),
        }))))
    }

    /// Takes the node's certificate and CAs, and returns what its listeners must use.
    ///
    /// # Errors
    /// If the policy cannot take effect with them.
    pub(crate) fn trust(&self, tls: &ServerTls) -> Result<ServerTls> {
        let trust = Trust::open(tls).map_err(|why| self.bad_policy(&why))?;
        self.check_reachable(&self.read().policy, &trust)?;
        self.write().trust = Some(Arc::new(trust));
        // Without any CA, TLS would not ask for the certificate by which the node knows its own clients.
        let own = tls.client_ca.is_none().then(|| tls.identity.certificate.clone());
        Ok(ServerTls { node_ca: tls.node_ca.clone().or(own), ..tls.clone() })
    }

    /// Reads the certificates again. Call it only when the listeners are about to use the same ones.
    ///
    /// # Errors
    /// If a file is unreadable or wrong. The previous certificates then stay in force.
    pub(crate) fn reload_trust(&self) -> Result<()> {
        let Some(previous) = self.read().trust.clone() else { return Ok(()) };
        let trust = previous.reopen().map_err(|why| self.bad_policy(&why))?;
        self.write().trust = Some(Arc::new(trust));
        Ok(())
    }

    /// Reads the SASL users again. After an error the previous ones stay in force.
    pub fn reload_users(&self) -> Result<()> {
        let users = self.0.users_file.as_deref().map(read_users).transpose()?;
        self.write().users = users.map(Arc::new);
        Ok(())
    }

    /// Reads the policy again. After an error the previous one stays in force.
    pub fn reload_policy(&self) -> Result<()> {
        let (policy, trust) = (read_policy(&self.0.policy_file)?, self.read().trust.clone());
        trust.map_or(Ok(()), |trust| self.check_reachable(&policy, &trust))?;
        self.write().policy = policy;
        Ok(())
    }

    /// The principal of a certificate chain that TLS has verified. An empty chain is anonymous.
    pub(crate) fn identify(&self, chain: &[CertificateDer<'_>]) -> Principal {
        let trust = self.read().trust.clone();
        let members = self.read().members.clone();
        trust.map_or(Principal::Anonymous, |trust| trust.identify(chain, &members))
    }

    /// Takes the names for which a certificate of the nodes' CA is a node's.
    pub(crate) fn set_members(&self, tls_names: impl Iterator<Item = String>) {
        self.write().members = tls_names.collect();
    }

    /// What the principal may do now.
    pub(crate) fn grants(&self, principal: &Principal) -> Arc<Grants> {
        self.read().policy.grants(principal)
    }

    /// Logs a denial, and returns the refusal for the client.
    pub(crate) fn deny(&self, caller: &Caller, denied: &Denied) -> Refusal {
        let mut denials = self.0.denials.lock().unwrap_or_else(PoisonError::into_inner);
        denials.record(Instant::now(), caller, denied);
        Refusal::new(Code::PermissionDenied, denied.explain(&caller.principal))
    }

    /// The `permissions` object of the node's status.
    pub(crate) fn report(&self) -> status::Permissions {
        let denied = self.0.denials.lock().unwrap_or_else(PoisonError::into_inner).total();
        let usage = self.report_usage();
        let policy = &self.read().policy;
        status::Permissions {
            policy: format!("{:08x}", policy.checksum()),
            principals: policy.principal_count(),
            denied,
            usage,
        }
    }

    fn users(&self) -> Option<Arc<Users>> {
        self.read().users.clone()
    }

    fn check_reachable(&self, policy: &Policy, trust: &Trust) -> Result<()> {
        match policy.first_named() {
            Some(name) if !trust.has_client_ca() && self.0.users_file.is_none() => Err(self
                .bad_policy(&format!(
                    "no client can authenticate as {name:?}; add --tls-client-ca or --kafka-users"
                ))),
            _ => Ok(()),
        }
    }

    fn bad_policy(&self, why: &str) -> anyhow::Error {
        bad_policy(&self.0.policy_file, why)
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, Loaded> {
        self.0.loaded.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> std::sync::RwLockWriteGuard<'_, Loaded> {
        self.0.loaded.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// For a node without a policy: warns of each listener that other hosts can reach.
pub fn warn_if_open(
    native: SocketAddr,
    kafka: Option<SocketAddr>,
    api: Option<SocketAddr>,
    http: Option<SocketAddr>,
) {
    let listeners = [
        (Some(native), "--listen", "read, write, trim and delete every stream, and remove nodes"),
        (kafka, "--kafka", "read, write and delete every topic"),
        (api, "--api", "read, write and delete every stream"),
        (http, "--http", "see everything that HTTP serves"),
    ];
    for (address, option, power) in listeners {
        if let Some(address) = address.filter(|at| !at.ip().to_canonical().is_loopback()) {
            tracing::warn!(
                code = "no_policy",
                "{option} ({address}) is reachable beyond loopback and there is no --policy: any client \
                 that can connect may {power}"
            );
        }
    }
}

pub fn read_users(path: &Path) -> Result<Users> {
    let text = toml_file::read(path).map_err(|error| error.to_string());
    text.and_then(|text| Users::parse(text.trim_start_matches('\u{feff}')))
        .map_err(|why| bad_users(path, &why))
}

pub fn bad_users(path: &Path, why: &str) -> anyhow::Error {
    Failure::usage(format!("kafka_users: {}: {why}", path.display())).into()
}

fn read_policy(path: &Path) -> Result<Policy> {
    let text = toml_file::read(path).map_err(|error| error.to_string());
    text.and_then(|text| Policy::parse(&text)).map_err(|why| bad_policy(path, &why))
}

fn bad_policy(path: &Path, why: &str) -> anyhow::Error {
    Failure::usage(format!("bad_policy: {}: {why}", path.display())).into()
}
