//! A standalone node with all its services, from its start to a graceful stop.

use std::net::SocketAddr;
use std::path::Path;

use backup::{S3Options, Store};
use client::{Client, ConnectOptions, Transaction};
use common::Knobs;
use common::internal::FeatureLevel;
use status::Status;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::oneshot;

use super::*;
use crate::access::Access;
use crate::host::config::{Config, HttpOptions};
use crate::host::{ApiOptions, ArchiveOptions, GatewayOptions, NetworkOptions};

#[tokio::test]
async fn the_services_start_respond_and_stop() {
    let directory = tempfile::tempdir().unwrap();
    let config = config(directory.path());
    let mut shell = Shell::open(&config).unwrap();
    let Listeners { http: Some(http), api: Some(api), .. } = shell.listeners() else {
        panic!("a listener is missing")
    };
    let (announce, address) = oneshot::channel::<String>();
    let use_node = async {
        let options = ConnectOptions::new(config.directory.join("tls/ca.pem"));
        let client = Client::connect([address.await.unwrap()], options).await.unwrap();
        let stream = client.create_stream("shop.orders").await.unwrap();
        let mut transaction = Transaction::new();
        // Large enough for a block job.
        transaction.append(stream, bytes::Bytes::from(vec![7; 256 << 10]));
        client.submit(transaction).await.await.unwrap();
        let table = r#"{"name": "shop.stock", "is_table": true}"#;
        request(api, "POST /v1/create-stream", table).await;
        assert!(
            request(http, "GET /api/rows?stream=shop.stock", "").await.contains(r#""rows":[]"#)
        );
        loop {
            let status = Status::parse(&request(http, "GET /status", "").await).unwrap();
            assert!(status.proxy_threads.jobs > 0 && status.counters.commits > 0, "{status:?}");
            if status.archive.objects > 0
                && status.retention.unwrap().passes > 0
                && status.kafka.unwrap().brokers == 1
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    let run = shell
        .run(Box::pin(use_node), Box::new(|address| announce.send(address.to_owned()).unwrap()));
    let halt = tokio::time::timeout(Duration::from_mins(2), run).await.unwrap();
    assert_eq!(halt.reason, "stopped", "{}", halt.detail);
}

fn config(directory: &Path) -> Config {
    let listen = SocketAddr::from(([127, 0, 0, 1], 0));
    let policy = directory.join("policy.toml");
    std::fs::write(&policy, "[principals.anonymous]\nmonitor = true\nadmin = ['shop.*']").unwrap();
    let bucket = directory.join("archive");
    let s3 = S3Options::default();
    Config {
        directory: directory.join("node"),
        knobs: Knobs::default(),
        disk: Default::default(),
        place: None,
        register: Some(Default::default()),
        idle_poll: Duration::ZERO,
        listen,
        network: NetworkOptions { proxy_threads: Some(1), ..Default::default() },
        tls: None,
        names: Vec::new(),
        access: Access::open(Some(&policy), None).unwrap(),
        reload: Default::default(),
        retention_pass: Duration::from_secs(1),
        archive: Some(ArchiveOptions {
            store: Store::create(bucket.to_str().unwrap(), &s3).unwrap(),
            s3,
            budget_bytes: Some(0),
            interval: Duration::from_secs(1),
            purge_interval: Duration::from_hours(1),
        }),
        http: Some(HttpOptions { listen, uses_tls: false, shows_records: false }),
        kafka: Some(GatewayOptions {
            listen,
            config: kafka::Config::new(1, "127.0.0.1".to_owned(), 0),
            uses_tls: false,
            users: None,
            allows_insecure: false,
        }),
        kafka_takes_either: false,
        register_password_file: None,
        feature_level_max: FeatureLevel::CURRENT,
        watched_files: Vec::new(),
        api: Some(ApiOptions { listen, uses_tls: false, allows_insecure: false }),
    }
}

/// The body of a successful response. It retries while the node is starting.
async fn request(address: SocketAddr, line: &str, body: &str) -> String {
    let headers = format!("content-type: application/json\r\ncontent-length: {}", body.len());
    let request = format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}");
    loop {
        let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
        socket.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).await.unwrap();
        if !response.starts_with("HTTP/1.0 503") {
            assert!(response.starts_with("HTTP/1.0 200"), "{line}: {response}");
            return response.split_once("\r\n\r\n").unwrap().1.to_owned();
        }
    }
}
