//! A node whose register is elsewhere: it needs it to recover, and only then.

mod outage {
    use std::fs;
    use std::path::Path;
    use std::thread;
    use std::time::Duration;

    use client::Transaction;
    use common::StreamId;
    use serde_json::Value;
    use tests::{Node, POSTGRES_PASSWORD, Records, RegisterServer, millrace, run};

    const POLL: Duration = Duration::from_millis(20);

    fn append(node: &Node, stream: StreamId, value: &str) {
        run(async {
            let client = node.client().await;
            let mut transaction = Transaction::new();
            transaction.append(stream, value.to_owned());
            client.commit(transaction).await.unwrap();
            client.close().await;
        });
    }

    /// Status of a node that need not be serving, nor be there.
    fn try_status(address: &str, ca: &Path) -> Option<Value> {
        let ca = ca.to_str().unwrap();
        let connect = ["--connect", address, "--tls-ca", ca, "--tls-name", "millrace"];
        let ended = millrace(&[&["status", "-o", "json"][..], &connect].concat());
        (ended.code == Some(0)).then(|| ended.one_json())
    }

    fn wait_for(what: &str, status: impl Fn() -> Option<Value>) -> Value {
        loop {
            match status() {
                Some(status) if status["register"]["state"] == what => return status,
                _ => thread::sleep(POLL),
            }
        }
    }

    fn outlives_its_register(kind: &str, mut server: RegisterServer) {
        let directory = tempfile::tempdir().unwrap();
        let password = directory.path().join("password");
        fs::write(&password, format!("{POSTGRES_PASSWORD}\n")).unwrap();
        let directory = directory.path().join("node");
        let url = server.url_at(server.port());
        let mut options = vec!["--register", &url, "--cluster-name", "outage"];
        options.extend(["--register-password-file", password.to_str().unwrap()]);
        let mut node = Node::start(&directory, &options);
        assert!(!directory.join("register").exists(), "the register is elsewhere");
        let status = node.cli(&["status"]).one_json();
        assert_eq!(status["register"]["kind"], kind);
        assert_eq!(status["register"]["state"], "reachable");
        assert!(!status.to_string().contains(POSTGRES_PASSWORD), "{status}");
        let stream = run(async {
            let client = node.client().await;
            let stream = client.create_stream("orders").await.unwrap();
            client.close().await;
            stream
        });
        append(&node, stream, "one");

        // The epoch does not care, though status says it.
        server.stop();
        append(&node, stream, "two");
        let status = wait_for("unreachable", || Some(node.cli(&["status"]).one_json()));
        assert_eq!(status["serving"], true);
        assert!(status["register"]["since_ms"].is_u64(), "{status}");
        assert_eq!(status["register"]["last_error"]["code"], "register_unavailable");
        append(&node, stream, "three");

        // The next one does: it waits, and says for what.
        node.kill();
        let address = node.address().to_owned();
        let ca = directory.join("tls/ca.pem");
        thread::scope(|scope| {
            let started = scope.spawn(|| node.start_again());
            let status = wait_for("unreachable", || try_status(&address, &ca));
            assert_eq!(status["serving"], false);
            assert_eq!(status["recovery"]["phase"], "reading_register");
            assert_eq!(status["recovery"]["waiting_for"], "the register");
            server.start_again();
            started.join().unwrap();
        });
        append(&node, stream, "four");
        run(async {
            let client = node.client().await;
            let records = Records::of(&client, &[stream]).await;
            assert_eq!(records.values(stream), ["one", "two", "three", "four"]);
            client.close().await;
        });
        let inspect = ["inspect", "register", directory.to_str().unwrap(), "-o", "json"];
        let inspected = millrace(&[&inspect[..], &options].concat());
        assert_eq!(inspected.with_code(0).one_json()["epoch"], 2);
        node.stop();
    }

    #[test]
    #[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
    fn a_node_outlives_its_postgres() {
        outlives_its_register("postgres", RegisterServer::postgres());
    }

    #[test]
    #[cfg_attr(not(feature = "postgres"), ignore = "needs PostgreSQL")]
    fn the_status_shows_a_register_that_takes_no_writes_and_a_new_password_is_used() {
        let server = RegisterServer::postgres();
        let sql = |statement: &str| {
            let done = server.sql_client("postgres").args(["-c", statement]).output().unwrap();
            assert!(done.status.success(), "{done:?}");
        };
        sql("CREATE ROLE node LOGIN PASSWORD 'first'; GRANT ALL ON SCHEMA public TO node");
        let directory = tempfile::tempdir().unwrap();
        let password = directory.path().join("password");
        fs::write(&password, "first").unwrap();
        let url = format!("postgres://node@127.0.0.1:{}/postgres", server.port());
        let options = ["--register", &url, "--register-password-file", password.to_str().unwrap()];
        let node = Node::start(&directory.path().join("node"), &options);
        let wait_for_state = |state: &str, error: &str| {
            tests::wait_until(|| {
                let register = &node.cli(&["status"]).one_json()["register"];
                register["state"] == state && register["last_error"].to_string().contains(error)
            });
        };
        for (value, state) in [("on", "unreachable"), ("off", "reachable")] {
            sql(&format!("ALTER SYSTEM SET default_transaction_read_only = {value}"));
            sql("SELECT pg_reload_conf()");
            wait_for_state(state, "");
        }
        sql("REVOKE UPDATE ON millrace_register FROM node");
        wait_for_state("unreachable", "permission denied");
        sql("ALTER ROLE node PASSWORD 'second'");
        wait_for_state("unreachable", "password");
        sql("GRANT UPDATE ON millrace_register TO node");
        fs::write(&password, "second").unwrap();
        wait_for_state("reachable", "");
    }

    #[test]
    #[cfg_attr(not(feature = "etcd"), ignore = "needs etcd")]
    fn a_node_outlives_its_etcd() {
        outlives_its_register("etcd", RegisterServer::etcd());
    }
}

use tests::millrace;

fn refused(options: &[&str]) -> String {
    let directory = tempfile::tempdir().unwrap();
    let serve = ["serve", "--dir", directory.path().to_str().unwrap()];
    let ended = millrace(&[&serve[..], options].concat()).with_code(2);
    assert!(!ended.stderr.contains("ter2"), "{ended:?}");
    ended.stderr
}

#[test]
fn a_wrong_register_is_refused_without_being_repeated() {
    for url in ["postgres://me:hun/ter2@host/db", "http://me:hunter2@host", "etcd://a:hunter2@?"] {
        assert!(refused(&["--register", url]).contains("register_url: "), "{url}");
    }
    let url = "postgres://me:hunter2@host/db";
    let ca = refused(&["--register", url, "--register-tls-ca", "no/such/file"]);
    assert!(ca.contains("register_tls: no/such/file"), "{ca}");
    let password = refused(&["--register", url, "--register-password-file", "no/such/file"]);
    assert!(password.contains("register_password: no/such/file"), "{password}");
    refused(&["--register-tls-ca", "no/such/file"]);
    refused(&["--register", url, "--register-tls-cert", "cert.pem"]);
}

#[test]
#[cfg_attr(feature = "etcd", ignore = "needs a build without etcd")]
fn a_build_without_etcd_says_so() {
    let etcd = refused(&["--register", "etcd://me:hunter2@host"]);
    assert!(etcd.contains("register_not_built: "), "{etcd}");
}
