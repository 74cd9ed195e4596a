//! A commit gets the same verdict on the main thread, a network thread and a worker.

use client::{Client, Transaction};
use common::table::conflict_key;
use common::{Code, StreamId};
use tests::run;

use super::reload::reload;
use super::rig::{Files, Login, Rig};

/// Of the connections, the first 16 stay on the main thread.
const CONNECTION_COUNT: usize = 17;
/// A commit with so many ranges goes to a worker.
const LARGE_COUNT: u32 = 2000;

#[test]
fn a_commit_of_any_size_follows_the_policy_on_every_thread() {
    let files = Files::new("[principals.app]\nwrite = ['own.*']");
    let options = ["--tls-client-ca", &files.path("clients.pem"), "--network-threads", "1"];
    let rig = Rig { node: files.try_start(&options).unwrap(), files, login: Login::Certificate };
    run(async {
        let (node, mut apps) = (rig.client("node").await, Vec::new());
        for _ in 0..CONNECTION_COUNT {
            apps.push(rig.client("app").await);
        }
        let mut allowed = Vec::new();
        for app in [&apps[0], &apps[CONNECTION_COUNT - 1]] {
            for count in [1, LARGE_COUNT] {
                let [own, secret] = ["own", "secret"].map(|of| format!("{of}.{}", allowed.len()));
                let own = node.create_stream(&own).await.unwrap();
                let secret = node.create_stream(&secret).await.unwrap();
                // Only the first round has to look up the names.
                for _ in 0..2 {
                    assert_eq!(write(app, (own, count), own).await, Ok(()));
                    assert_eq!(write(app, (own, count), secret).await, Err(Code::PermissionDenied));
                    assert_eq!(
                        write(app, (own, count), secret.plus(100)).await,
                        Err(Code::UnknownStream)
                    );
                }
                allowed.push((app, own, count));
            }
        }
        assert_eq!(reload(&rig, &node, "[principals.app]\nwrite = ['other']").await, "[]");
        for (app, own, count) in allowed {
            assert_eq!(write(app, (own, count), own).await, Err(Code::PermissionDenied));
        }
    });
}

/// Declares `count` keys of one stream, and one of another.
async fn write(
    client: &Client,
    (first, count): (StreamId, u32),
    last: StreamId,
) -> Result<(), Code> {
    let mut transaction = Transaction::new();
    for key in 0..count {
        transaction.write_point(&conflict_key(first, &key.to_be_bytes()));
    }
    transaction.write_point(&conflict_key(last, b"last"));
    client.commit(transaction).await.map(drop).map_err(|error| error.code())
}
