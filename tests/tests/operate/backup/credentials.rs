//! S3 keys from a shared credentials file.

use std::fs;
use std::sync::mpsc;

use tests::Ended;
use tests::faulty_s3::{self, Fault};

use super::s3::millrace_with;
use super::{Scratch, assert_refused};

#[test]
fn each_request_has_the_last_usable_key_of_the_file() {
    let (ended, requests) = list(&[
        "[ops]\naws_access_key_id=OLD\naws_secret_access_key=s\n[default]\naws_access_key_id=OTHER",
        "[ops]\naws_access_key_id = HALF",
        "[ ops ] ; x\r\nAWS_ACCESS_KEY_ID = NEW # y\r\naws_secret_access_key = s\r\naws_session_token = t#=",
    ]);
    let keys = requests.iter().map(|head| &head.split_once("Credential=").unwrap().1[..4]);
    assert_eq!(Vec::from_iter(keys.take(3)), ["OLD/", "OLD/", "NEW/"]);
    assert!(requests[2].contains("x-amz-security-token: t#=\r\n"), "{}", requests[2]);
    assert_refused(ended, 2, &["the previous key stays in use"]);
}

#[test]
fn an_unusable_file_is_refused_without_a_request_and_is_not_quoted() {
    for (text, why) in [
        (
            "[default]\naws_access_key_id=k\naws_secret_access_key=hidden",
            "[ops] has no aws_access_key_id",
        ),
        (
            "[ops]\naws_access_key_id=k\naws_secret_access_key=hidden x",
            "aws_secret_access_key has a space",
        ),
        (&"hidden".repeat(200_000), "1048576 bytes"),
    ] {
        let (ended, requests) = list(&[text]);
        assert!(requests.is_empty() && !ended.stderr.contains("hidden"), "{ended:?}");
        assert_refused(ended, 2, &["backup_credentials", "AWS_SHARED_CREDENTIALS_FILE", why]);
    }
}

/// Lists backups at a server that asks for a retry after each change of the file, and then denies access.
fn list(file_versions: &[&str]) -> (Ended, Vec<String>) {
    let scratch = Scratch::new();
    let path = scratch.text("credentials");
    let mut texts = Vec::from_iter(file_versions.iter().rev().map(ToString::to_string));
    let mut write_next = move || texts.pop().map(|text| fs::write(&path, text).unwrap());
    write_next();
    let (sender, requests) = mpsc::channel();
    // No request is passed on.
    let endpoint = faulty_s3::start(0, move |head| {
        sender.send(head.to_owned()).unwrap();
        Some(
            write_next()
                .map_or(Fault::Refuse(403, "AccessDenied"), |()| Fault::Refuse(409, "Conflict")),
        )
    });
    let path = scratch.text("credentials");
    let variables = [("AWS_SHARED_CREDENTIALS_FILE", path.as_str()), ("AWS_PROFILE", "ops")];
    let ended = millrace_with(&endpoint, &variables, &["backup", "list", "s3://bucket"]);
    (ended, requests.try_iter().collect())
}
