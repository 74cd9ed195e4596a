//! Who may log in, and as which principal.
//!
//! The frontend checks passwords and no grants. It reaches the cluster with each user's own certificate, so
//! the nodes apply their policy, quotas and audit as for any client.

use core::time::Duration;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context, anyhow, ensure};
use millrace_client::{Config, Database};
use passwords::Users;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::OnceCell;
use tokio_rustls::TlsAcceptor;

use crate::error::{Result, fail};
use crate::table::Catalog;
use crate::{Options, lock};

const REVOCATION_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Access {
    pub(crate) options: Options,
    tls: Option<Reloaded<TlsAcceptor>>,
    users: Option<Reloaded<Arc<Users>>>,
    /// By the directory of their credentials.
    catalogs: Mutex<BTreeMap<PathBuf, Arc<OnceCell<Arc<Catalog>>>>>,
}

/// What was last parsed from some small files, which each use reads again.
struct Reloaded<T> {
    paths: Vec<PathBuf>,
    parse: fn(&str) -> anyhow::Result<T>,
    last: Mutex<(String, T)>,
}

impl Access {
    pub(crate) fn new(options: Options) -> anyhow::Result<Self> {
        let Options { listen, tls_cert, tls_key, users, principals, .. } = options.clone();
        ensure!(
            listen.ip().is_loopback() || (tls_cert.is_some() && users.is_some()),
            "--listen {listen} is beyond loopback, so it needs --tls-cert and --users"
        );
        ensure!(principals.is_none_or(|of| of.is_dir()), "--principals is not a directory");
        let tls =
            tls_cert.zip(tls_key).map(|paths| Reloaded::new(vec![paths.0, paths.1], acceptor));
        let users = users.map(|path| {
            Reloaded::new(vec![path], |text| {
                Users::parse(text).map(Arc::new).map_err(|why| anyhow!(why))
            })
        });
        Ok(Self {
            options,
            tls: tls.transpose()?,
            users: users.transpose()?,
            catalogs: Mutex::default(),
        })
    }

    pub(crate) fn tls(&self) -> TlsAcceptor {
        self.tls.as_ref().expect("TLS is offered only with a certificate").get()
    }

    pub(crate) fn users(&self) -> Option<Arc<Users>> {
        self.users.as_ref().map(Reloaded::get)
    }

    /// Returns once the user is removed, or has another password.
    pub(crate) async fn until_revoked(&self, user: &str, at_login: Option<Arc<Users>>) {
        let Some(at_login) = at_login else { return core::future::pending().await };
        while self.users().is_some_and(|now| now.agrees_on(user, &at_login)) {
            tokio::time::sleep(REVOCATION_INTERVAL).await;
        }
    }

    /// The user's connection to the cluster, which all its sessions share.
    pub(crate) async fn catalog(&self, user: &str) -> Result<Arc<Catalog>> {
        let directory = match (&self.options.dir, &self.options.principals) {
            (Some(shared), _) => shared.clone(),
            (_, Some(all))
                if !user.starts_with('.') && !user.contains('/') && all.join(user).is_dir() =>
            {
                all.join(user)
            }
            _ => fail!("28000", "--principals has no directory for the user \"{user}\""),
        };
        let mut config = Config::local(&directory);
        config.limits.timeout = self.options.timeout();
        config.limits.table_bytes_max = crate::limits::CACHED_TABLE_BYTES_MAX;
        let cell = lock(&self.catalogs).entry(directory).or_default().clone();
        let connect = async || Database::connect(config).await.map(|db| Arc::new(Catalog::new(db)));
        Ok(cell.get_or_try_init(connect).await?.clone())
    }
}

impl<T: Clone> Reloaded<T> {
    fn new(paths: Vec<PathBuf>, parse: fn(&str) -> anyhow::Result<T>) -> anyhow::Result<Self> {
        let text = read(&paths)?;
        let value = parse(&text).with_context(|| format!("cannot use {paths:?}"))?;
        Ok(Self { paths, parse, last: Mutex::new((text, value)) })
    }

    fn get(&self) -> T {
        let (text, value) = &mut *lock(&self.last);
        // An unreadable file counts as one change too, so it is logged once.
        let current = read(&self.paths);
        let content = current.as_ref().map_or_else(ToString::to_string, String::clone);
        if core::mem::replace(text, content) != *text
            && let Err(error) =
                current.and_then(|of| (self.parse)(&of)).map(|parsed| *value = parsed)
        {
            tracing::warn!(
                code = "reload_failed",
                "keeping the previous {:?}: {error:#}",
                self.paths
            );
        }
        value.clone()
    }
}

fn read(paths: &[PathBuf]) -> anyhow::Result<String> {
    let read =
        |path| std::fs::read_to_string(path).with_context(|| format!("cannot read {path:?}"));
    paths.iter().map(|path| Ok(read(path)? + "\n")).collect()
}

fn acceptor(pem: &str) -> anyhow::Result<TlsAcceptor> {
    let chain = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).context("no private key")?;
    Ok(Arc::new(
        rustls::ServerConfig::builder().with_no_client_auth().with_single_cert(chain, key)?,
    )
    .into())
}
