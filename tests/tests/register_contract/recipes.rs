//! Certificates as PostgreSQL's manual makes them: X.509 version 1, or self-signed.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::process::Command;

use tests::RegisterServer;

use super::libpq::check;

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn certificates_with_only_a_common_name_are_verified() {
    let mut server = RegisterServer::postgres();
    let directory = server.directory().to_owned();
    fs::write(directory.join("ca.cnf"), "basicConstraints = critical, CA:true").unwrap();
    let signed = |name: &str, issuer: &str, options: &str| {
        let subject = if name == "middle" { name } else { "localhost" };
        openssl(
            &directory,
            &format!("req -new -nodes -subj /CN={subject} -keyout {name}.key -out csr"),
        );
        let issuer = format!("-CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial");
        openssl(&directory, &format!("x509 -req -in csr {issuer} -out {name}.crt {options}"));
    };
    for (name, subject) in [("root", "root"), ("impostor", "root"), ("alone", "localhost")] {
        let files = format!("-keyout {name}.key -out {name}.crt");
        openssl(&directory, &format!("req -new -x509 -nodes -subj /CN={subject} {files}"));
    }
    let named = "-addext subjectAltName=DNS:localhost -keyout named.key -out named.crt";
    openssl(&directory, &format!("req -new -x509 -nodes -subj /CN=other {named}"));
    signed("direct", "root", "");
    signed("middle", "root", "-extfile ca.cnf");
    signed("chained", "middle", "");
    signed("forged", "direct", "");
    signed("expired", "root", "-days -1");

    let url = |host: &str, mode: &str, root: &str| {
        let root = directory.join(format!("{root}.crt"));
        format!("{host}?hostaddr=127.0.0.1&sslmode={mode}&sslrootcert={}", root.display())
    };
    for (chain, root, error) in [
        (&["direct"][..], "root", None),
        (&["chained", "middle"], "root", None),
        (&["alone"], "alone", None),
        (&["named"], "named", None),
        (&["direct"], "impostor", Some("UnknownIssuer")),
        (&["forged", "direct"], "root", Some("UnknownIssuer")),
        (&["expired"], "root", Some("xpired")),
    ] {
        serve(&mut server, chain);
        let wrong_name = if root == "named" { "not valid for name" } else { "NotValidForName" };
        let client =
            ["crt", "key"].map(|end| directory.join(format!("direct.{end}")).display().to_string());
        let with_identity = [("PGSSLCERT", client[0].as_str()), ("PGSSLKEY", client[1].as_str())];
        check(
            &server,
            &[
                ("?sslmode=require&channel_binding=require", &[], None),
                ("?sslmode=require&ssl_max_protocol_version=TLSv1.2", &with_identity, None),
                (&url("other", "verify-ca", root), &[], error),
                (&url("localhost", "verify-full", root), &[], error),
                (&url("other", "verify-full", root), &[], error.or(Some(wrong_name))),
            ],
        );
    }
}

/// Restarts the server with this chain, and with TLS as the only way in.
fn serve(server: &mut RegisterServer, chain: &[&str]) {
    server.stop();
    let (directory, data) = (server.directory(), server.directory().join("data"));
    let read = |name: &str, end: &str| {
        fs::read_to_string(directory.join(format!("{name}.{end}"))).unwrap()
    };
    let owner = fs::metadata(&data).unwrap();
    for (file, text) in [
        ("server.crt", chain.iter().map(|name| read(name, "crt")).collect()),
        ("server.key", read(chain[0], "key")),
        ("postgresql.auto.conf", "ssl = on".to_owned()),
        ("pg_hba.conf", "hostssl all all 127.0.0.1/32 scram-sha-256".to_owned()),
    ] {
        fs::write(data.join(file), text).unwrap();
        fs::set_permissions(data.join(file), Permissions::from_mode(0o600)).unwrap();
        chown(data.join(file), Some(owner.uid()), Some(owner.gid())).unwrap();
    }
    server.start_again();
}

fn openssl(directory: &Path, arguments: &str) {
    let output =
        Command::new("openssl").args(arguments.split_whitespace()).current_dir(directory).output();
    assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{arguments}: {output:?}");
}
