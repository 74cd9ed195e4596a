//! Reading files and planning, without a cluster.

use std::fs;
use std::io::Write;

use common::record::{Record, decode_records};
use tempfile::NamedTempFile;

use super::ledger::Position;
use super::*;

const PLAIN: &str = "id,at,note\n007,2024-03-01T12:30:00Z,\"a, \"\"b\"\"\"\n8,2024-03-13,1.10\n";
const MARCH_1_US: i64 = 1_709_251_200_000_000;

fn keyed() -> Import {
    Import { key: Some("id".into()), event_time: Some("at".into()), ..Import::default() }
}

fn plan(content: &[u8], import: Import) -> Result<(NamedTempFile, Plan)> {
    let file = NamedTempFile::new()?;
    fs::write(&file, content)?;
    let plan = Plan::new(Import { path: file.path().into(), ..import }, Vec::new(), &|_| ())?;
    Ok((file, plan))
}

fn records_of(plan: &Plan) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    plan.read(|batch| {
        records.extend(decode_records(&batch.records)?);
        Ok(())
    })?;
    Ok(records)
}

#[track_caller]
fn read(content: impl AsRef<[u8]>, import: Import) -> Vec<Record> {
    records_of(&plan(content.as_ref(), import).unwrap().1).unwrap()
}

fn gzip(text: &str) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(text.as_bytes()).unwrap();
    encoder.finish().unwrap()
}

#[test]
fn other_ways_to_save_a_file_give_the_same_records() {
    let expected = read(PLAIN, keyed());
    let first = Record {
        key: "007".into(),
        event_time_us: Some(MARCH_1_US + 45_000_000_000),
        headers: vec![("backfill".into(), "true".into())],
        ..Record::append(r#"{"at":"2024-03-01T12:30:00Z","id":"007","note":"a, \"b\""}"#)
    };
    assert_eq!((&expected[0], expected.len()), (&first, 2));
    let delimited = |by| PLAIN.replace(", ", "_").replace(',', by).replace('_', ", ");
    let layouts = [
        delimited(";"),
        delimited("\t"),
        delimited(", "),
        format!("sep=|\n{}", delimited("|")),
        format!("\u{feff}{}", PLAIN.replace('\n', "\r\n")),
        PLAIN.replace('\n', "\r"),
        PLAIN.replace('\n', ",\n"),
        PLAIN.replace("\n8", "\n\n,,\n  \n\u{feff}id,at,note\n8"),
        format!("Orders,,\n\n{PLAIN},,"),
    ];
    for text in &layouts {
        assert_eq!(read(text, Import::default()), read(PLAIN, Import::default()), "{text}");
    }
    let dated =
        |one, other| PLAIN.replace("2024-03-01T12:30:00Z", one).replace("2024-03-13", other);
    let others = [
        format!("Orders, March\nby,sales\n{PLAIN}"),
        dated("01.03.2024 12:30", "13.03.2024"),
        dated("3/1/2024 12:30 PM", "3/13/2024 12:00 AM"),
        r#"{"note": "\u0061, \"b\"", "id": "007", "at": "2024-03-01 18:00+05:30"}

           {"id":"8","at":"13 Mar 2024","note":"1.10"}"#
            .to_owned(),
    ];
    for text in layouts.iter().chain(&others) {
        assert_eq!(read(text, keyed()), expected, "{text}");
    }
    assert_eq!(read([gzip(&PLAIN[..20]), gzip(&PLAIN[20..])].concat(), keyed()), expected);
    assert_eq!(read(zstd::encode_all(PLAIN.as_bytes(), 1).unwrap(), keyed()), expected);
}

#[test]
fn values_are_exact() {
    let line = r#"{"id": 12345678901234567890123, "at": -1, "x": {"b": [1.10, 1e999], "a": null}}"#;
    let record = &read(line, Import { time_format: "epoch-ms".parse().unwrap(), ..keyed() })[0];
    assert_eq!(
        record.value,
        r#"{"at":-1,"id":12345678901234567890123,"x":{"a":null,"b":[1.10,1e999]}}"#
    );
    assert_eq!(
        (&record.key[..], record.event_time_us),
        (&b"12345678901234567890123"[..], Some(-1000))
    );
    let table = ";id;at;x\n\"a\r\nb\"; 5\" ;2024-03-01 00:00:00.123456789;1,250\n";
    assert_eq!(
        read(table, Import { utc_offset_seconds: Some(-3600), ..keyed() })[0].value,
        r#"{"at":"2024-03-01T01:00:00.123456789Z","column_1":"a\r\nb","id":" 5\" ","x":"1,250"}"#
    );
}

#[test]
fn a_refusal_names_the_line_and_the_cause() {
    let deep = format!("{{\"a\":{}{}}}", "[".repeat(99), "]".repeat(99));
    let timed: &[(&[u8], &str)] = &[
        (b"id,at\n1,01/02/2024", "line 2: .* dmy or mdy"),
        (b"id,at\n1,13/02/2024\n2,02/13/2024", "line 3: .* other order"),
        (b"id,at\n1,01/02/24", "line 2: .* four-digit year"),
        (b"id,at\r\n\r\n1,1709251200\r\n", "line 3: .* no unit"),
        (b"Title\rid,at\r1,2024-02-30", "line 3: .* not a valid time"),
        (b"id,at\n1,2024-03-01\nTotal,", "line 3: .* event time is empty"),
        (b"key,at\n", "line 1: .* no column is named \"id\""),
        (b"\n{\"id\":null,\"at\":\"2024-03-01\"}", "line 2: .* key is empty"),
    ];
    let plain: &[(&[u8], &str)] = &[
        (b"a,b\n1,\"x\n2,y\n", "line 2: .* never closed"),
        (b"a,b\n1,\"x\n2,\"y\"\n", "line 2: .* closing quote"),
        (b"a,b\n1,2\n3\n", "line 3: .* 1 fields"),
        (b"a,b\n1,2,3\n", "line 2: .* 3 fields"),
        (b"a,b\n1,\xe9\n", "line 2: .* not UTF-8"),
        (b"a,a\n1,2\n", "line 1: .* two columns"),
        (b"a,b;c\n1,2;3\n", "--delimiter"),
        (b"1,x\n2,y\n", "line 1 .* --header-line"),
        (b"Orders, March\n\na,b\n1,2\n", "line 1 .* --header-line"),
        (b"name\nx\ny,z\n", "line 3 .* --header-line"),
        (b"{}\n{\"a\":1,\"a\":2}", "line 2: .* repeated"),
        (deep.as_bytes(), "line 1: .* nested"),
        (&gzip(PLAIN)[..40], "cannot read"),
        (b"\xff\xfea\0", "UTF-16"),
        (b"[{}]", "JSON array"),
        (b"\n", "empty"),
    ];
    for (cases, import) in [(timed, keyed()), (plain, Import::default())] {
        for (content, pattern) in cases {
            let error = plan(content, import.clone()).err().expect(pattern);
            let message = format!("{error:#}");
            assert!(
                pattern.split(" .* ").all(|part| message.contains(part)),
                "{pattern}: {message}"
            );
            assert!(error.is::<Refusal>(), "{message}");
        }
    }
    let told =
        Import { delimiter: Some(b';'), header_line: NonZeroU64::new(2), ..Import::default() };
    assert_eq!(read("\"x;y\n1,b;c\n1,2;3\n", told)[0].value, r#"{"1,b":"1,2","c":"3"}"#);
}

#[test]
fn times_have_one_reading_or_none() {
    let spellings = "2024-03-01|2024/3/1 0:00|2024-02-29T20:30:00.000-0330|2024-03-01 01:00:00+01|\
        01-MAR-2024|\
        Fri, 01 Mar 2024 00:00:00 GMT|March 1, 2024 12:00 am|01/Mar/2024:02:00:00 +0200|@1709251200";
    spellings.split('|').for_each(|text| assert_eq!(parse_time_us(text), Ok(MARCH_1_US), "{text}"));
    assert_eq!(parse_time_us("@-1.000001"), Ok(-1_000_001));
    let wrong = "|é|2024-03|1/3/2024|01-Mar-24|2024-03-01 00:00 CST|2024-03-01 13:00 PM|2024-03-01 0:00+25|\
        2024-03-01 00:00:00.0000000001|@1709251200000|@1e9|1709251200";
    wrong.split('|').for_each(|text| assert!(parse_time_us(text).is_err(), "{text}"));
    for (text, pattern) in [("20240301", "%Y%m%d"), ("1/3/24 01h00 +0100", "%d/%m/%y %Hh%M %z")] {
        let time = time::parse(text, &pattern.parse().unwrap(), None).unwrap();
        assert_eq!(time.utc.timestamp_micros(), MARCH_1_US);
    }
}

#[test]
fn between_the_passes_a_file_may_grow_but_not_change() {
    let (file, plan) = plan(PLAIN.as_bytes(), keyed()).unwrap();
    for added in ["9,2024-03-14,x\n", "9,2024-0"] {
        fs::write(&file, format!("{PLAIN}{added}")).unwrap();
        assert_eq!(records_of(&plan).unwrap(), read(PLAIN, keyed()));
    }
    fs::write(&file, PLAIN.replace("007", "7")).unwrap();
    let error = records_of(&plan).unwrap_err();
    assert_eq!(error.downcast_ref().map(Refusal::code), Some(Code::InputChanged));
}

#[test]
fn no_row_of_an_edit_during_the_import_is_sent() {
    let rows = format!("{}\n", "x".repeat(999)).repeat(digests::BLOCK_BYTES / 800);
    let (file, plan) = plan(format!("a\n{rows}old\n{rows}").as_bytes(), Import::default()).unwrap();
    let mut sent = Vec::new();
    let outcome = plan.read(|batch| {
        if sent.is_empty() {
            fs::write(&file, format!("a\n{rows}new\n{rows}"))?;
        }
        sent.extend(decode_records(&batch.records)?);
        Ok(())
    });
    assert_eq!(outcome.unwrap_err().downcast_ref().map(Refusal::code), Some(Code::InputChanged));
    assert!(sent.iter().all(|record| *record == sent[0]));
}

#[test]
fn a_file_that_is_still_being_written_gives_only_whole_rows() {
    let texts =
        [PLAIN.replace('\n', "\r\n"), PLAIN.replace(", ", "\n"), "{\"a\":10}\n{\"a\":20}".into()];
    for text in texts {
        let whole = read(&text, Import::default());
        for end in 0..text.len() {
            if let Ok((file, plan)) = plan(&text.as_bytes()[..end], Import::default()) {
                fs::write(&file, &text).unwrap();
                match records_of(&plan) {
                    Ok(records) => assert!(whole.starts_with(&records), "{:?}", &text[..end]),
                    Err(error) => assert_eq!(
                        error.downcast_ref().map(Refusal::code),
                        Some(Code::InputChanged)
                    ),
                }
            }
        }
    }
    assert_eq!(read(PLAIN.trim_end(), keyed()), read(PLAIN, keyed()));
}

#[test]
fn the_time_column_can_keep_its_text_and_any_spelling_resumes() {
    let plans = ["1 Mar 2024 02:00 +02:00", "2024-03-01"].map(|time| {
        let import = Import { keeps_time_text: true, ..keyed() };
        let (_file, plan) = plan(format!("a,at,id\nx,{time},1\n").as_bytes(), import).unwrap();
        let record = records_of(&plan).unwrap().remove(0);
        assert_eq!(record.value, format!(r#"{{"a":"x","at":"{time}","id":"1"}}"#));
        assert_eq!(record.event_time_us, Some(MARCH_1_US));
        plan
    });
    assert_eq!(plans[0].whole, plans[1].whole);
}

#[test]
fn a_position_of_format_1_resumes() {
    let stored = include_str!("position-1.json");
    let (file, _) = plan(format!("{PLAIN}9,2024-03-14,x\n").as_bytes(), keyed()).unwrap();
    let earlier = vec![Position::decode(stored.as_bytes()).unwrap()];
    let plan = Plan::new(Import { path: file.path().into(), ..keyed() }, earlier, &|_| ()).unwrap();
    assert_eq!(
        Vec::from_iter(records_of(&plan).unwrap().into_iter().map(|record| record.key)),
        ["9"]
    );
    let newer = stored.replace(r#""format": 1"#, r#""format": 2"#);
    assert_eq!(Position::decode(newer.as_bytes()).unwrap_err().code(), Code::Unsupported);
}
