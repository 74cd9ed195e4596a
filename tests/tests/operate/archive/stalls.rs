//! Requests to a bucket that never end.

use backup::{S3Options, Store};
use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::*;

#[test]
fn a_hung_file_fails_its_own_request_and_no_other() {
    let scratch = Scratch::new();
    let options = S3Options::default();
    let bucket = Store::create(&scratch.text("bucket"), &options).unwrap().into_bucket(&options);
    // Opening a pipe without a writer blocks like a hung mount.
    mknodat(CWD, scratch.path("bucket/hung"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    run(async {
        let read = |range| bucket.read("hung".into(), range);
        let (whole, part) = tokio::join!(read(None), read(Some(0..1)));
        for error in [whole.unwrap_err(), part.unwrap_err()] {
            assert!(error.to_string().contains("timed out"), "{error}");
        }
        bucket.create("folder/object".into(), "x".into()).await.unwrap();
        assert_eq!(bucket.list("folder".into()).await.unwrap(), ["folder/object"]);
    });
}

#[test]
#[cfg_attr(not(feature = "s3"), ignore = "needs SeaweedFS")]
fn archiving_continues_after_an_upload_without_a_response() {
    use tests::faulty_s3::{self, Fault};

    let scratch = Scratch::new();
    let server = tests::RegisterServer::s3();
    let mut fault = Some(Fault::Hang);
    let endpoint = faulty_s3::start(server.port(), move |request| {
        fault.take_if(|_| request.starts_with("PUT"))
    });
    let node = scratch.start("old", &["--archive", s3::LOCATION, "--s3-endpoint", &endpoint]);
    let history = run(async { History::create(&node.client().await, 1).await });
    wait_until(|| number(&status(&node), "version") >= history.last_version().0);
    assert!(
        node.stderr().contains("timed out while waiting for the response"),
        "{}",
        node.stderr()
    );
}
