//! A private S3 server: `SeaweedFS` on loopback, without telemetry.

use std::cell::Cell;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use rustix::process::Signal;

use super::{RegisterServer, free_port, program};

/// The access key of [`RegisterServer::s3`], and its secret.
pub const S3_KEY: (&str, &str) = ("millrace", "backup-secret");
/// The environment of a node, which replaces the host's key and proxy.
pub(crate) const S3_VARIABLES: [(&str, &str); 3] =
    [("AWS_ACCESS_KEY_ID", S3_KEY.0), ("AWS_SECRET_ACCESS_KEY", S3_KEY.1), ("NO_PROXY", "*")];

impl RegisterServer {
    /// An S3 server with the empty bucket `backups`.
    ///
    /// # Panics
    /// When `weed` is not installed or does not start.
    #[must_use]
    pub fn s3() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().display().to_string();
        let identities = serde_json::json!({"identities": [{
            "name": "test",
            "credentials": [{"accessKey": S3_KEY.0, "secretKey": S3_KEY.1}],
            "actions": ["Admin"],
        }]});
        fs::write(directory.path().join("s3.json"), identities.to_string()).unwrap();
        let mut server = Self {
            directory,
            port: 0,
            arguments: Vec::new(),
            stop_signal: Signal::KILL,
            url: ("http://", ""),
            tls: None,
            sql_client: &[],
            child: None,
        };
        let filer_port = Cell::new(0);
        server.start_on_a_free_port(|port| {
            filer_port.set(free_port());
            let settings = format!(
                "-logtostderr server -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false \
                -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0 \
                -s3 -s3.port={port} -s3.port.iceberg=0 -s3.iam=false"
            );
            // A new master takes 15 s to add a second volume.
            let mut arguments = ["env", "WEED_MASTER_VOLUME_GROWTH_COPY_1=1"].map(str::to_owned).to_vec();
            arguments.push(program("weed").display().to_string());
            arguments.extend(settings.split(' ').map(str::to_owned));
            arguments.extend([
                format!("-dir={root}"),
                format!("-s3.config={root}/s3.json"),
                format!("-s3.localSocket={root}/s3.sock"),
                format!("-filer.localSocket={root}/filer.sock"),
                format!("-s3.port.grpc={}", free_port()),
                format!("-filer.port={}", filer_port.get()),
                format!("-filer.port.grpc={}", free_port()),
            ]);
            for service in ["master", "volume"] {
                arguments.push(format!("-{service}.port={}", free_port()));
                arguments.push(format!("-{service}.port.grpc={}", free_port()));
            }
            arguments
        });
        create_bucket(filer_port.get());
        server
    }
}

/// A bucket is a folder of the server's file service.
fn create_bucket(filer_port: u16) {
    let mut socket = TcpStream::connect(("127.0.0.1", filer_port)).unwrap();
    socket.set_read_timeout(Some(crate::HANG)).unwrap();
    socket.write_all(b"POST /buckets/backups/ HTTP/1.0\r\nContent-Length: 0\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.0 201"), "{response}");
}
