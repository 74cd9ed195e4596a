//! Output keeps every byte and every record, and sends no control characters to a terminal.

use bytes::Bytes;
use common::record::Record;
use common::{StreamId, Version};

use crate::cli::Stage;

#[test]
fn json_output_round_trips_every_byte() {
    let stage = Stage::with_streams(&["a", "copy"]);
    let all: Bytes = (0..=255).collect();
    let headers = vec![("plain".into(), "text".into()), (all.clone(), all.clone())];
    let records = [
        Record::append("\u{fffd}\u{9b}\u{7f}"),
        Record { event_time_us: Some(i64::MAX), headers, ..Record::put(all.clone(), all.clone()) },
        Record { key: "k".into(), ..Record::append("") },
        Record::delete(all),
    ];
    tests::run(async {
        let mut transaction = stage.node.client().await.transaction();
        for record in &records {
            transaction.record(StreamId::FIRST_USER, record);
        }
        transaction.commit().await.unwrap();
    });
    let pulled = stage.node.cli(&["pull", "a"]);
    assert!(!pulled.stdout.contains(|c: char| c.is_control() && c != '\n'));
    assert_eq!(pulled.json()[0].get("value_base64"), None);
    let copy = stage.bash("millrace pull a --marks -o json | millrace append copy --from-json");
    assert_eq!(copy.with_code(0).stdout.lines().count(), records.len());
    tests::run(async {
        let client = stage.node.client().await;
        let mut pull = client.pull([StreamId::FIRST_USER.plus(1)], Version::ZERO).await.unwrap();
        let mut copied = Vec::new();
        while copied.len() < records.len() {
            for batch in pull.next().await.unwrap().batches {
                copied.extend(batch.records().unwrap().into_iter().map(|found| found.record));
            }
        }
        assert_eq!(copied, records);
    });
}

#[test]
fn text_output_uses_the_escapes_of_scripts() {
    let stage = Stage::with_streams(&["a"]);
    let record = r#"\x1b[31m one\x0atwo\xff\xc2\x9b\xe2\x80\xaeé\"\x5cx41"#;
    assert_eq!(stage.txn(&format!("put a {record}")).code, Some(0));
    for command in ["millrace pull a", r#"millrace inspect records "$MILLRACE_DIR" --stream a"#] {
        let text = stage.bash(command).with_code(0).stdout;
        assert_eq!(text.split_once(" put ").unwrap().1, format!("{record}\n"));
    }
}

#[test]
fn each_stream_is_pulled_from_its_own_trim_position() {
    let stage = Stage::with_streams(&["a", "b", "c"]);
    let versions = [1, 2, 3].map(|n| {
        let script = format!("append a a{n}\nappend b b{n}\nappend c c{n}");
        stage.txn(&script).one_json()["version"].to_string()
    });
    stage.node.cli(&["stream", "trim", "a", "--through", &versions[1]]);
    stage.node.cli(&["stream", "trim", "c", "--through", &versions[0]]);
    let retained = ["b1", "b2", "c2", "a3", "b3", "c3"];
    assert_eq!(stage.values(&["a", "b", "c"]), retained);
    assert_eq!(stage.values(&["a", "b", "c", "--limit", "2"]), retained[..2]);
    assert_eq!(stage.values(&["c", "b", "a", "--follow", "--limit", "6"]), retained);
    let explicit = stage.node.try_cli(&["pull", "a", "b", "--from", "0"]);
    assert!(explicit.with_code(3).stderr.contains("trimmed"));
}
