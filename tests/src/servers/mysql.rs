//! Private MySQL and MariaDB servers with a row binlog and optional TLS.

use std::fs;
use std::process::Command;

use rustix::process::{Signal, geteuid};

use super::{Certificates, POSTGRES_PASSWORD, RegisterServer, program};

/// The tests kill processes, not the host, so writes need no fsync. `loose` options are for one server only.
const SETTINGS: &str = "[mysqld]\nbind-address=127.0.0.1\nskip-name-resolve\nperformance-schema=OFF\n\
    server-id=1\nlog-bin=binlog\nbinlog-format=ROW\nbinlog-row-metadata=FULL\nsync-binlog=0\n\
    character-set-server=utf8mb4\ndefault-time-zone=+05:30\nsql-mode=\n\
    innodb-flush-log-at-trx-commit=2\ninnodb-use-native-aio=0\ninnodb-doublewrite=OFF\n\
    innodb-flush-method=nosync\nloose-innodb-log-file-size=16M\nloose-innodb-redo-log-capacity=32M\n\
    loose-mysqlx=OFF\nloose-gtid-mode=ON\nloose-enforce-gtid-consistency=ON\n";

impl RegisterServer {
    /// A MySQL with the superuser `millrace`.
    ///
    /// # Panics
    /// When MySQL is not installed or does not start.
    #[must_use]
    pub fn mysql() -> Self {
        let client =
            &["mysql", "--no-defaults", "-Br", "-umillrace", "--default-character-set=utf8mb4"];
        start("mysqld", ["mysqld", "--initialize-insecure"], client)
    }

    /// A MariaDB with the superuser `millrace`.
    ///
    /// # Panics
    /// When MariaDB is not installed or does not start.
    #[must_use]
    pub fn mariadb() -> Self {
        let client =
            &["mariadb", "--no-defaults", "-Br", "-umillrace", "--default-character-set=utf8mb4"];
        start("mariadbd", ["mariadb-install-db", "--skip-test-db"], client)
    }
}

fn start(
    daemon: &str,
    [installer, flag]: [&str; 2],
    sql_client: &'static [&'static str],
) -> RegisterServer {
    let directory = tempfile::tempdir().unwrap();
    let (root, certificates) =
        (directory.path().display().to_string(), Certificates::new(directory.path()));
    let (certificate, key) =
        (certificates.shown.certificate.display(), certificates.shown.key.display());
    let paths =
        format!("datadir={root}/data\ntmpdir={root}\nsocket={root}/socket\npid-file={root}/pid");
    fs::write(
        format!("{root}/my.cnf"),
        format!("{SETTINGS}{paths}\nssl-cert={certificate}\nssl-key={key}\n"),
    )
    .unwrap();
    let account = format!(
        "SET sql_log_bin = 0;\nCREATE USER IF NOT EXISTS millrace IDENTIFIED BY '{POSTGRES_PASSWORD}';\n\
         GRANT ALL ON *.* TO millrace WITH GRANT OPTION;\n"
    );
    fs::write(format!("{root}/init.sql"), account).unwrap();
    let defaults = format!("--defaults-file={root}/my.cnf");
    let installed = Command::new(program(installer)).args([&defaults, flag]).output().unwrap();
    assert!(installed.status.success(), "{installed:?}");
    let mut server = RegisterServer {
        directory,
        port: 0,
        arguments: Vec::new(),
        stop_signal: Signal::KILL,
        url: ("mysql://millrace@", "/mysql?"),
        tls: Some(certificates.into_client()),
        sql_client,
        child: None,
    };
    server.start_on_a_free_port(|port| {
        let mut arguments = vec![program(daemon).display().to_string(), defaults.clone()];
        arguments.extend([format!("--port={port}"), format!("--init-file={root}/init.sql")]);
        arguments.extend(geteuid().is_root().then(|| "--user=root".to_owned()));
        arguments
    });
    server
}
