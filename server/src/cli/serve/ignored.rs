//! Finds options of `serve` that have no effect in their combination. Released command lines have such
//! combinations, so they are warned about and not refused.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use cli_support::Secret;
use cli_support::layout::development_tls;
use common::Knobs;
use common::transport::tls;
use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;

use crate::cli::register::PASSWORD_VARIABLE;

/// The group of knobs that only clients read.
const CLIENT_KNOBS: &str = "Client";

/// One sentence for each such option.
pub(crate) fn settings(given: &ArgMatches) -> Vec<String> {
    let has =
        |id: &str| given.value_source(id).is_some_and(|from| from != ValueSource::DefaultValue);
    let mut found = Vec::new();
    let mut note = |setting: &str, why: &str| found.push(format!("{setting} has no effect: {why}"));

    if has("join") && !has("cluster") {
        let register = ["cluster_name", "register_password_file", "register_tls_ca"];
        let ids = register.into_iter().chain(["register_tls_cert", "register_tls_key"]);
        for id in ids.filter(|id| has(id)) {
            note(
                &format!("--{}", id.replace('_', "-")),
                "a node that joins without --cluster does not use the register",
            );
        }
    } else if has("register_password_file") && std::env::var_os(PASSWORD_VARIABLE).is_some() {
        note(PASSWORD_VARIABLE, "--register-password-file overrides it");
    }
    let register = given.get_one::<Secret>("register").map(Secret::reveal);
    let is_file = register.is_some_and(|url| url.starts_with("file"));
    if has("cluster_name") && is_file && !has("join") && !has("cluster") {
        note("--cluster-name", "a file register holds one cluster");
    }

    for name in given.get_many::<String>("names").into_iter().flatten() {
        let setting = format!("--tls-dev-name {name:?}");
        if has("tls_cert") || has("cluster") {
            note(&setting, "the node does not use a development certificate");
        } else if let Some(directory) =
            given.get_one::<PathBuf>("dir").map(|dir| development_tls(dir))
            && has_name(&directory.join("server.pem"), name) == Some(false)
        {
            let directory = directory.display();
            note(&setting, &format!("the certificate exists; remove {directory} to get a new one"));
        }
    }

    let is_loopback = given.get_one::<SocketAddr>("kafka").is_some_and(|at| at.ip().is_loopback());
    let is_secure = has("kafka_tls") && (has("kafka_users") || has("tls_client_ca"));
    if has("kafka_insecure") && (is_loopback || is_secure) {
        note("--kafka-insecure", "--kafka is on loopback, or has TLS and authentication");
    }

    let is_set = |name: &str| {
        given.get_many::<(String, u64)>("knobs").into_iter().flatten().any(|(set, _)| set == name)
    };
    // The gateways are clients with the node's knobs.
    for knob in Knobs::REFERENCE
        .iter()
        .filter(|knob| knob.group == CLIENT_KNOBS && !has("kafka") && !has("api"))
    {
        if is_set(knob.name) {
            note(&format!("the knob {}", knob.name), "only clients, --api and --kafka read it");
        }
    }
    found
}

/// `None` if there is no usable certificate.
fn has_name(certificate: &Path, name: &str) -> Option<bool> {
    let chain = tls::certificates(certificate).ok()?;
    let parsed = ParsedCertificate::try_from(&chain[0]).ok()?;
    Some(verify_server_name(&parsed, &ServerName::try_from(name).ok()?).is_ok())
}
