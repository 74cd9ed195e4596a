//! libpq's URL options, environment variables and files, against a real PostgreSQL.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use common::register::{RegisterOp, RegisterOutcome};
use common::transport::tls::Development;
use millrace::register::{PostgresRegister, RegisterOptions, RegisterUrl};
use tests::{POSTGRES_PASSWORD, RegisterServer, binary, run};

use super::read_patiently;
use super::servers::{PATIENT_MS, open};

pub(super) type Variables<'a> = &'a [(&'a str, &'a str)];

/// Reads the register with only these variables set; a later one overrides an earlier one.
fn read_with(url: &str, variables: Variables<'_>) -> Result<(), String> {
    let url = format!("postgres://{url}&timeout_ms={PATIENT_MS}").parse::<RegisterUrl>();
    let options = RegisterOptions::new(url.map_err(|error| error.to_string())?);
    let RegisterUrl::Postgres(url) = &options.url else { panic!("{options:?}") };
    let environment =
        |name: &str| variables.iter().rfind(|pair| pair.0 == name).map(|pair| pair.1.into());
    let register = PostgresRegister::with_environment(url, &options, &environment);
    match run(register.map_err(|error| error.to_string())?.apply(RegisterOp::Read)) {
        RegisterOutcome::Value(..) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Each case is a URL, variables on top of those that reach `server`, and part of the error, if any.
pub(super) fn check(server: &RegisterServer, cases: &[(&str, Variables<'_>, Option<&str>)]) {
    run(read_patiently(&mut open(server, "ready", PATIENT_MS)));
    let port = server.port().to_string();
    let mut base = vec![
        ("PGHOST", "127.0.0.1"),
        ("PGPORT", &port),
        ("PGUSER", "millrace"),
        ("PGDATABASE", "postgres"),
        ("PGPASSWORD", POSTGRES_PASSWORD),
    ];
    if let Some(identity) = server.tls().and_then(|tls| tls.identity.as_ref()) {
        base.push(("PGSSLCERT", identity.certificate.to_str().unwrap()));
        base.push(("PGSSLKEY", identity.key.to_str().unwrap()));
    }
    for &(url, variables, expected) in cases {
        match (read_with(url, &[&base, variables].concat()), expected) {
            (Ok(()), None) => {}
            (Err(error), Some(part)) if error.contains(part) && !error.contains("f3nce") => {}
            (found, _) => panic!("{url} with {variables:?}: {found:?}, expected {expected:?}"),
        }
    }
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn the_environment_fills_in_what_the_url_omits() {
    let server = RegisterServer::postgres();
    let (port, socket) = (server.port(), server.directory().to_str().unwrap());
    let home = tempfile::tempdir().unwrap();
    let [private, public] = [(".pgpass", 0o600), ("public", 0o644)].map(|(name, mode)| {
        let path = home.path().join(name);
        let text =
            format!("*:*:*:other:no\n127.0.0.1:{port}:postgres:millrace:{POSTGRES_PASSWORD}\n");
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        path.display().to_string()
    });
    fs::create_dir(home.path().join(".postgresql")).unwrap();
    fs::write(home.path().join(".postgresql/root.crt"), "not a certificate").unwrap();
    let wrong = ["PGPORT", "PGUSER", "PGDATABASE", "PGPASSWORD"].map(|name| (name, "wrong"));
    let (secret, unset) = ("f3nce%20%26%20JUMP", ("PGPASSWORD", ""));
    let home = home.path().to_str().unwrap();
    check(
        &server,
        &[
            ("?", &[], None),
            ("127.0.0.1?", &[("PGHOST", home)], None),
            ("?", &[("PGHOST", ""), ("PGHOSTADDR", "127.0.0.1")], None),
            ("?", &[("PGHOST", &format!("{home},127.0.0.1"))], None),
            (&format!("millrace:{secret}@127.0.0.1:{port}/postgres?"), &wrong, None),
            (
                &format!("?user=millrace&password={secret}&port={port}&dbname=postgres"),
                &wrong,
                None,
            ),
            (&format!("?host={socket}"), &[("PGSSLMODE", "require")], None),
            (&format!("{}?sslmode=require", socket.replace('/', "%2F")), &[], None),
            (
                "?connect_timeout=30&keepalives_idle=9&keepalives_count=3&gssencmode=disable",
                &[],
                None,
            ),
            ("?", &[("PGOPTIONS", "-c search_path=missing")], Some("no schema")),
            ("?", &[unset, ("PGPASSFILE", &private)], None),
            ("?", &[unset, ("HOME", home)], None),
            ("?", &[unset, ("PGPASSFILE", &public)], Some("password missing")),
            (
                "?",
                &[("PGPASSWORD", "wrong"), ("PGPASSFILE", &private)],
                Some("authentication failed"),
            ),
        ],
    );
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn a_requirement_that_cannot_be_met_is_refused() {
    let server = RegisterServer::postgres();
    for (option, variable, value) in [
        ("sslmode", "PGSSLMODE", "required"),
        ("sslmode", "PGSSLMODE", "verify-ca"),
        ("sslmode", "PGSSLMODE", "verify-full"),
        ("sslcert", "PGSSLCERT", "without-key"),
        ("sslcrl", "PGSSLCRL", "file"),
        ("sslcrldir", "PGSSLCRLDIR", "directory"),
        ("sslcertmode", "PGSSLCERTMODE", "require"),
        ("sslnegotiation", "PGSSLNEGOTIATION", "direct"),
        ("ssl_max_protocol_version", "PGSSLMAXPROTOCOLVERSION", "TLSv1.1"),
        ("gssencmode", "PGGSSENCMODE", "require"),
        ("require_auth", "PGREQUIREAUTH", "scram-sha-256"),
        ("requirepeer", "PGREQUIREPEER", "postgres"),
        ("service", "PGSERVICE", "log"),
        ("target_session_attrs", "PGTARGETSESSIONATTRS", "standby"),
        ("port", "PGPORT", "70000"),
        ("connect_timeout", "PGCONNECT_TIMEOUT", "soon"),
    ] {
        let named = |name| format!("register_url: register option {name}: ");
        check(
            &server,
            &[
                (&format!("?{option}={value}"), &[], Some(&named(option))),
                ("?", &[(variable, value)], Some(&named(variable))),
            ],
        );
    }
    let no_tls = "server does not support TLS";
    check(
        &server,
        &[
            ("?", &[("PGHOST", "")], Some("PGHOST")),
            ("?sslmode=require", &[], Some(no_tls)),
            ("?", &[("PGREQUIRESSL", "1")], Some(no_tls)),
            ("?", &[("PGCHANNELBINDING", "require")], Some("channel binding")),
            ("?sslmode=disable", &[("PGSSLMODE", "require")], None),
        ],
    );
    // The binary reads the environment of its process.
    let url = format!("{}&timeout_ms={PATIENT_MS}", server.url_at(server.port()));
    let mut inspect = Command::new(binary());
    inspect.args(["inspect", "register", "--register", &url]).arg(server.directory());
    inspect.env_clear().env("HOME", server.directory()).env("PGSSLMODE", "require");
    let stderr = String::from_utf8(inspect.output().unwrap().stderr).unwrap();
    assert!(stderr.contains(no_tls), "{stderr}");
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn each_sslmode_verifies_what_libpq_verifies() {
    let server = RegisterServer::postgres_with_tls();
    let ca = ("PGSSLROOTCERT", server.tls().unwrap().ca.to_str().unwrap());
    let directory = tempfile::tempdir().unwrap();
    let files = directory.path().join(".postgresql");
    let foreign = Development::open(&files, &[]).unwrap().client().ca;
    let foreign = ("PGSSLROOTCERT", foreign.to_str().unwrap());
    fs::copy(ca.1, files.join("root.crt")).unwrap();
    let home = ("HOME", directory.path().to_str().unwrap());
    let misnamed = [ca, ("PGHOST", "other.invalid"), ("PGHOSTADDR", "127.0.0.1")];
    let untrusted = Some("invalid peer certificate");
    check(
        &server,
        &[
            ("?", &[], None),
            ("?sslmode=disable", &[], Some("pg_hba.conf")),
            ("?sslmode=allow", &[], None),
            ("?sslmode=prefer", &[foreign], Some("pg_hba.conf")),
            ("?sslmode=require&channel_binding=require", &[], None),
            ("?sslmode=require", &[foreign], untrusted),
            ("?sslmode=require&sslrootcert=missing", &[], Some("register_tls: missing")),
            ("?sslmode=require&sslcertmode=disable", &[], Some("client certificate")),
            ("?sslmode=verify-ca", &misnamed, None),
            ("?sslmode=verify-ca", &[foreign], untrusted),
            ("?sslmode=verify-full", &misnamed, untrusted),
            ("?sslmode=verify-full", &[foreign], untrusted),
            ("?sslmode=verify-full&ssl_min_protocol_version=TLSv1.3", &[ca], None),
            ("?sslmode=verify-full&ssl_max_protocol_version=TLSv1.2", &[home], None),
            ("?sslrootcert=system", &[("SSL_CERT_FILE", ca.1)], None),
            ("?sslrootcert=system", &[("SSL_CERT_FILE", foreign.1)], untrusted),
            ("?sslrootcert=system&sslmode=require", &[], Some("must be verify-full")),
        ],
    );
    fs::write(files.join("root.crl"), "").unwrap();
    check(&server, &[("?sslmode=verify-full", &[home], Some("root.crl"))]);
}
