//! The register in PostgreSQL.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use common::register::{RegisterOp, RegisterOutcome};
use millrace::register::{Register, RegisterOptions, RegisterTls, replace};
use tests::{Node, POSTGRES_PASSWORD, RegisterServer, run};

use super::servers::{PATIENT_MS, is_refused, keeps_the_contract, open, options};
use super::{cas, read, read_patiently, written};

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn postgres_keeps_the_contract() {
    let mut server = RegisterServer::postgres();
    run(keeps_the_contract(&mut server));
}

/// A session of the test's own.
pub(super) async fn connect(server: &RegisterServer) -> tokio_postgres::Client {
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(server.port()).user("millrace").password(POSTGRES_PASSWORD);
    config.dbname("postgres");
    let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

const LOCK_ROW: &str = "BEGIN; SELECT 1 FROM millrace_register FOR UPDATE";
const BLOCKED: &str = "SELECT pid FROM pg_stat_activity \
     WHERE application_name = 'test' AND wait_event_type = 'Lock'";

async fn wait_until_blocked(client: &tokio_postgres::Client) {
    while client.query(BLOCKED, &[]).await.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn a_session_that_postgres_ends_leaves_doubt() {
    let server = RegisterServer::postgres();
    run(async {
        let mut register = open(&server, "doubt", PATIENT_MS);
        assert_eq!(read_patiently(&mut register).await.0, 0);
        assert_eq!(cas(&mut register, 0, b"one").await, written(1));
        let (holder, killer) = (connect(&server).await, connect(&server).await);
        holder.batch_execute(LOCK_ROW).await.unwrap();
        let kill = async {
            wait_until_blocked(&killer).await;
            let kill = format!("SELECT pg_terminate_backend(pid) FROM ({BLOCKED}) AS blocked");
            killer.execute(&kill, &[]).await.unwrap();
        };
        let (outcome, ()) = tokio::join!(cas(&mut register, 1, b"two"), kill);
        assert!(matches!(outcome, RegisterOutcome::Indeterminate(_)), "{outcome:?}");
        holder.batch_execute("ROLLBACK").await.unwrap();
        assert_eq!(read(&mut register).await, (1, Bytes::from_static(b"one")));
        // A refusal is none.
        killer
            .batch_execute("ALTER TABLE millrace_register ADD CHECK (revision < 2)")
            .await
            .unwrap();
        let outcome = cas(&mut register, 1, b"two").await;
        assert!(matches!(&outcome, RegisterOutcome::Unavailable(what) if what.contains("check")));
        assert_eq!(read(&mut register).await, (1, Bytes::from_static(b"one")));
    });
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn synchronous_commit_is_raised_to_on_and_never_lowered() {
    let server = RegisterServer::postgres();
    run(async {
        read_patiently(&mut open(&server, "ready", PATIENT_MS)).await;
        let admin = connect(&server).await;
        let record = "ALTER TABLE millrace_register \
            ADD mode text DEFAULT current_setting('synchronous_commit')";
        admin.batch_execute(record).await.unwrap();
        for default in ["off", "local", "remote_write", "on", "remote_apply"] {
            let set = format!("ALTER ROLE millrace SET synchronous_commit = '{default}'");
            admin.batch_execute(&set).await.unwrap();
            assert_eq!(cas(&mut open(&server, default, PATIENT_MS), 0, b"one").await, written(1));
            let query = "SELECT mode FROM millrace_register WHERE name = $1";
            let used: String = admin.query_one(query, &[&default]).await.unwrap().get(0);
            assert_eq!(used, if default == "remote_apply" { default } else { "on" });
        }
    });
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn a_row_with_an_invalid_revision_is_refused_by_name_and_can_be_replaced() {
    let server = RegisterServer::postgres();
    run(async {
        let mut register = open(&server, "bad", PATIENT_MS);
        read_patiently(&mut register).await;
        let insert = "INSERT INTO millrace_register VALUES ('bad', -7, 'x')";
        connect(&server).await.batch_execute(insert).await.unwrap();
        let outcome = format!("{:?}", register.apply(RegisterOp::Read).await);
        assert!(outcome.contains("corrupt_register: "), "{outcome}");
        let root = tempfile::tempdir().unwrap();
        let password = root.path().join("password");
        std::fs::write(&password, POSTGRES_PASSWORD).unwrap();
        let url = server.url_at(server.port());
        let mut serve = vec!["--register", &url, "--cluster-name", "bad"];
        serve.extend(["--register-password-file", password.to_str().unwrap()]);
        let halted = Node::try_start(&root.path().join("node"), &serve).unwrap_err().with_code(5);
        assert!(halted.stderr.contains("millrace: corrupt_register: "), "{halted:?}");
        let options = options(&server, server.port(), "bad", PATIENT_MS);
        replace(&options, Path::new(""), "new".into()).await.unwrap();
        assert_eq!(read(&mut register).await, (1, "new".into()));
    });
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn a_write_loses_against_another_value_at_the_same_revision() {
    let server = RegisterServer::postgres();
    run(async {
        let [mut writer, mut reader, mut rival] =
            [(); 3].map(|()| open(&server, "aba", PATIENT_MS));
        read_patiently(&mut rival).await;
        assert_eq!(cas(&mut rival, 0, b"replicated").await, written(1));
        assert_eq!(cas(&mut writer, 1, b"unreplicated").await, written(2));
        assert_eq!(read(&mut reader).await, (2, "unreplicated".into()));
        let failover = "UPDATE millrace_register SET revision = 1, value = 'replicated'";
        connect(&server).await.batch_execute(failover).await.unwrap();
        assert_eq!(cas(&mut rival, 1, b"rival").await, written(2));
        for stale in [&mut writer, &mut reader] {
            assert!(matches!(stale.probe().await, RegisterOutcome::Value(..)));
            assert_eq!(cas(stale, 2, b"stale").await, RegisterOutcome::Lost);
        }
        assert_eq!(read(&mut reader).await, (2, "rival".into()));
        assert_eq!(cas(&mut reader, 2, b"fresh").await, written(3));
    });
}

#[test]
#[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
fn postgres_is_verified_and_asks_for_a_password_and_a_certificate() {
    let server = RegisterServer::postgres_with_tls();
    run(async {
        let right = options(&server, server.port(), "tls", PATIENT_MS);
        let mut register = Register::open(&right, Path::new("")).unwrap();
        assert_eq!(read_patiently(&mut register).await, (0, Bytes::new()));
        assert_eq!(cas(&mut register, 0, b"one").await, written(1));
        // The same password, in the URL.
        let encoded = POSTGRES_PASSWORD.replace(' ', "%20").replace('&', "%26");
        let url = server.url_at(server.port());
        let url = url.replace("millrace@", &format!("millrace:{encoded}@"));
        let in_url = RegisterOptions { password: None, url: url.parse().unwrap(), ..right.clone() };
        assert_eq!(read(&mut Register::open(&in_url, Path::new("")).unwrap()).await.0, 1);
        let secret = |text: &str| Some(text.to_owned().into());
        let wrong = RegisterOptions { password: secret("hunter2"), ..right.clone() };
        assert!(is_refused(&wrong, "hunter2").await);
        let none = RegisterOptions { password: None, ..right.clone() };
        assert!(is_refused(&none, POSTGRES_PASSWORD).await);
        let plain = RegisterOptions { tls: None, ..right.clone() };
        assert!(is_refused(&plain, POSTGRES_PASSWORD).await);
        let files = right.tls.clone().unwrap();
        let tls = Some(RegisterTls { identity: None, ..files.clone() });
        assert!(is_refused(&RegisterOptions { tls, ..right.clone() }, POSTGRES_PASSWORD).await);
        // A CA that has not signed it, as an impostor's would be.
        let directory = tempfile::tempdir().unwrap();
        common::transport::tls::Development::open(directory.path(), &[]).unwrap();
        let tls = Some(RegisterTls { ca: directory.path().join("ca.pem"), ..files });
        assert!(is_refused(&RegisterOptions { tls, ..right }, POSTGRES_PASSWORD).await);
    });
}
