//! The directory that `cluster init` writes and `certificate` extends.
//!
//! ```text
//!  DIR/cluster.toml, policy.toml    the originals; each node has a copy
//!  DIR/millrace-client.toml         makes `--dir DIR` connect as the admin
//!  DIR/tls/                         the nodes' CA and the clients' CA, with their keys
//!  DIR/issued/                      a copy of each unexpired certificate
//!  DIR/register/                    the register's password and certificates, if any
//!  DIR/clients/NAME/                all that one client needs
//!  DIR/node-ID/, join-HOST-PORT/    all that one node needs
//! ```
//!
//! Nodes verify each other against their own CA only, so no client certificate can act as a node.

mod authority;
mod existing;
mod files;
pub(super) mod issued;
mod node;
mod revoke;

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use cli_support::layout::CLIENT_FILE;
use rcgen::KeyPair;

pub(super) use self::authority::{Authority, Subject};
pub(super) use self::existing::{Existing, tell_clients};
pub(super) use self::files::{Files, replace, setting};
pub(super) use self::node::{CONFIG_FILE, NodeArgs, NodePlan, NodeSpec, tls_name};
pub(super) use self::revoke::{Revoked, revoke_file, revoke_principal};
use crate::definition::Definition;

pub(super) const POLICY_FILE: &str = "policy.toml";
pub(super) const NODE_CA_FILE: &str = "tls/ca.pem";
pub(super) const CLIENT_CA_FILE: &str = "tls/client-ca.pem";
pub(super) const CLIENT_CERTIFICATE_FILE: &str = "client.pem";
/// The options of `serve` that name the register's credentials, and where their files are kept.
pub(super) const REGISTER_FILES: [(&str, &str); 4] = [
    ("register_password_file", "register/password"),
    ("register_tls_ca", "register/ca.pem"),
    ("register_tls_cert", "register/client.pem"),
    ("register_tls_key", "register/client.key"),
];

/// Less than the lifetime of a CA.
const DAYS_MAX: i64 = 3650;

#[derive(Args, Debug)]
pub(super) struct LifetimeArgs {
    /// Days until a new certificate expires.
    #[arg(long, value_name = "DAYS", default_value_t = 365,
        value_parser = clap::value_parser!(u16).range(1..=DAYS_MAX))]
    pub(super) days: u16,
}

pub(super) fn client_directory(name: &str) -> PathBuf {
    Path::new("clients").join(name)
}

/// The key of a certificate lies next to it.
pub(super) fn key_file(certificate: impl AsRef<Path>) -> PathBuf {
    certificate.as_ref().with_extension("key")
}

/// The contents of a client's directory.
pub(super) fn client_files(
    name: &str,
    addresses: &[&str],
    node_ca: &[u8],
    authority: &Authority,
    days: u16,
) -> Result<Files> {
    let (mut files, key) = (Files::default(), KeyPair::generate()?);
    files.add(CLIENT_FILE, client_file(addresses, Path::new("")));
    files.add("ca.pem", node_ca);
    files.add(CLIENT_CERTIFICATE_FILE, authority.sign(&Subject::Client(name), &key, days)?);
    files.add_secret(key_file(CLIENT_CERTIFICATE_FILE), key.serialize_pem());
    Ok(files)
}

/// A `millrace-client.toml` for the certificates in `directory`.
pub(super) fn client_file(addresses: &[&str], directory: &Path) -> String {
    let path = |file: &Path| directory.join(file).display().to_string();
    [
        setting("connect", addresses.to_vec()),
        setting("tls_ca", path(Path::new("ca.pem"))),
        setting("tls_cert", path(Path::new(CLIENT_CERTIFICATE_FILE))),
        setting("tls_key", path(&key_file(CLIENT_CERTIFICATE_FILE))),
    ]
    .concat()
}

/// Those of the cluster file, and then `joined`.
pub(super) fn addresses<'a>(definition: &'a Definition, joined: &'a [String]) -> Vec<&'a str> {
    definition.nodes.iter().map(|node| &node.address).chain(joined).map(String::as_str).collect()
}
