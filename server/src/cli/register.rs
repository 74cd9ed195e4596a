//! Which register: options that several verbs share.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use cli_support::REGISTER_VARIABLE;
use common::transport::tls::Identity;

use super::exit::Failure;
use crate::definition::Definition;
use crate::register::{
    CLUSTER_NAME, RegisterOptions, RegisterTls, RegisterUrl, RegisterUrlError, Secret,
};

/// The environment variable that holds the password.
pub(crate) const PASSWORD_VARIABLE: &str = "MILLRACE_REGISTER_PASSWORD";

/// Examples for `--help`.
pub(crate) const EXAMPLES: &str =
    "  millrace serve --dir ./data --register postgres://millrace@db1,db2/log \\
      --register-password-file ./password --register-tls-ca ./ca.pem
  MILLRACE_REGISTER_PASSWORD=... millrace serve --dir ./data --cluster-name blue \\
      --register etcd://millrace@etcd1:2379,etcd2:2379/millrace";

/// Where the register is.
#[derive(Args, Clone, Debug)]
pub(crate) struct RegisterArgs {
    /// Store for cluster metadata: file (single node), file:///PATH (nodes on one host),
    /// postgres://USER@HOST,HOST/DATABASE or etcd://USER@HOST:PORT,HOST:PORT/PREFIX. USER:PASSWORD works,
    /// but is visible in the process list.
    #[arg(
        long,
        value_name = "URL",
        default_value = "file",
        hide_default_value = true,
        env = REGISTER_VARIABLE,
        hide_env_values = true
    )]
    register: Secret,
    /// File with the register password (default: the variable MILLRACE_REGISTER_PASSWORD).
    #[arg(long, value_name = "FILE")]
    pub(super) register_password_file: Option<PathBuf>,
    /// CA that signed the register server's certificate (PEM); enables TLS.
    #[arg(long, value_name = "FILE")]
    register_tls_ca: Option<PathBuf>,
    /// Client certificate for the register (PEM).
    #[arg(long, value_name = "FILE", requires_all = ["register_tls_ca", "register_tls_key"])]
    register_tls_cert: Option<PathBuf>,
    /// Private key for --register-tls-cert (PEM).
    #[arg(long, value_name = "FILE", requires = "register_tls_cert")]
    register_tls_key: Option<PathBuf>,
    /// Cluster name; must be unique among clusters that share a PostgreSQL or etcd.
    #[arg(long, value_name = "NAME", default_value = CLUSTER_NAME)]
    cluster_name: String,
}

impl RegisterArgs {
    /// The same, checked, with the password at hand.
    ///
    /// # Errors
    /// A failure of usage that does not repeat the URL.
    pub(crate) fn options(&self) -> Result<RegisterOptions> {
        let url = self.register.reveal().parse();
        let url = url
            .map_err(|error: RegisterUrlError| Failure::usage(format!("register_url: {error}")))?;
        let cluster = &self.cluster_name;
        if cluster.is_empty() || cluster.contains(['/', '\0']) {
            return Err(Failure::usage(
                "register_url: --cluster-name must not be empty or contain a slash",
            )
            .into());
        }
        self.at(url, cluster)
    }

    /// The register that a cluster's definition names, reached with these credentials.
    ///
    /// # Errors
    /// A failure of usage, also when these options name another register.
    pub(crate) fn options_of(&self, definition: &Definition) -> Result<RegisterOptions> {
        let names_one = self.register.reveal() != "file" || self.cluster_name != CLUSTER_NAME;
        if names_one {
            let what = "cluster_conflict: --cluster sets the register and the name; remove --register, \
                MILLRACE_REGISTER and --cluster-name";
            return Err(Failure::usage(what).into());
        }
        self.at(definition.register.clone(), &definition.cluster)
    }

    /// A node that joins takes the register from `--cluster`, or has none.
    ///
    /// # Errors
    /// A failure of usage when these options name one.
    pub(crate) fn refuse_beside_join(&self) -> Result<()> {
        if self.register.reveal() != "file" {
            let what = "cluster_conflict: --join takes the register from --cluster; remove --register and \
                MILLRACE_REGISTER";
            return Err(Failure::usage(what).into());
        }
        Ok(())
    }

    fn at(&self, url: RegisterUrl, cluster: &str) -> Result<RegisterOptions> {
        let has_server_options =
            self.register_tls_ca.is_some() || self.register_password_file.is_some();
        let is_file = matches!(url, RegisterUrl::File | RegisterUrl::SharedFile(_));
        if is_file && has_server_options {
            let what = "register_url: a file register takes no password or TLS options";
            return Err(Failure::usage(what).into());
        }
        let files = self.register_tls_cert.clone().zip(self.register_tls_key.clone());
        let identity = files.map(|(certificate, key)| Identity { certificate, key });
        let tls = self.register_tls_ca.clone().map(|ca| RegisterTls { ca, identity });
        Ok(RegisterOptions { url, cluster: cluster.to_owned(), password: self.password()?, tls })
    }

    /// The file's, or the environment's.
    fn password(&self) -> Result<Option<Secret>> {
        let file = self.register_password_file.as_deref();
        Secret::load(file, PASSWORD_VARIABLE)
            .map_err(|error| Failure::usage(format!("register_password: {error:#}")).into())
    }
}
