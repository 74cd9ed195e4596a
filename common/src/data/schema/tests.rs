//! Types, rows and the order of keys.

use proptest::prelude::*;

use super::*;
use crate::record::{Record, borrowed_records};

fn schema(text: &str) -> Schema {
    text.parse().unwrap()
}

fn check(schema: &Schema, record: &Record) -> Result<(), String> {
    let mut encoded = bytes::BytesMut::new();
    record.encode(&mut encoded);
    let record = borrowed_records(&encoded).next().unwrap().unwrap();
    schema.check_record(&record).map_err(|refusal| refusal.detail)
}

#[test]
fn each_type_takes_its_values_and_no_others() {
    let cases = [
        ("boolean", "true|false|null", "1|'yes'"),
        ("smallint", "-32768|32767|'7'", "32768|1.0|1e2|'x'|'+1'|true|[1]"),
        ("bigint", "-9223372036854775808", "9223372036854775808|'NaN'"),
        ("real", "1.5|3e38|'NaN'|'-Infinity'", "4e38|'nan'|'inf'"),
        ("decimal(4,2)", "99.99|-0.01|1.500|0e9|1e1", "100|0.001|1e2|'NaN'"),
        ("text(2)", r"''|'äö'|'\n\u0000'", r"'abc'|12|'\ud800'|{}"),
        ("bytes", "''|'00Ff'", "'0'|'3q2+'|12"),
        ("date", "'2024-02-29'|'infinity'", "'2023-02-29'|'0000-01-01'|'2024-2-9'"),
        ("time", "'23:59:59.999999'", "'23:59:60'|'10:00'|'10:00:00.'|'10:00:00.0000001'"),
        ("timestamp", "'2026-03-01T10:00:00'", "'2026-03-01'|'2026-03-01 10:00:00Z'"),
        (
            "timestamptz",
            "'2026-03-01 10:00:00-03:30'",
            "'0001-01-01 00:00:00+01'|'2026-03-01 10:00:00+2'",
        ),
        ("uuid", "'A0EEBC99-9c0b-4ef8-bb6d-6bb9bd380a11'", "'a0eebc99'"),
        ("json", "'[1, {}]'", "'[1'|[1]|'infinity'"),
    ];
    for (data_type, good, bad) in cases {
        let row = |value: &str| Record::append(format!("{{'it': {value}}}").replace('\'', "\""));
        let schema = schema(&format!("it {data_type}"));
        for value in good.split('|') {
            assert_eq!(check(&schema, &row(value)), Ok(()));
        }
        for value in bad.split('|') {
            let error = check(&schema, &row(value)).expect_err(value);
            assert!(error.starts_with(&format!("column \"it\" takes {data_type}")), "{error}");
        }
    }
}

#[test]
fn a_row_has_only_its_columns_and_agrees_with_its_key() {
    let schema = schema("id int primary key, n int not null, note text");
    let key = schema.stored_key(b"[7]").unwrap();
    assert_eq!(check(&schema, &Record::put(key.clone(), r#"{"n":1,"\u0069d":7}"#)), Ok(()));
    assert_eq!(check(&schema, &Record::delete(key.clone())), Ok(()));
    assert!(check(&schema, &Record::delete("[7]")).is_err());
    assert!(check(&schema, &Record::delete(key.slice(..3))).is_err());
    for (row, problem) in [
        (r#"{"id":7}"#, r#""n" must not be null"#),
        (r#"{"id":7,"n":1,"m":1}"#, r#""m" does not exist"#),
        (r#"{"id":7,"n":1,"n":2}"#, "twice"),
        (r#"{"id":8,"n":1}"#, "the key is [7], but"),
        (r#"{"id":7,"n":1} x"#, "not a JSON object"),
        ("paid", "not a JSON object"),
    ] {
        let error = check(&schema, &Record::put(key.clone(), row)).unwrap_err();
        assert!(error.contains(problem), "{error}");
    }
}

#[test]
fn key_format_1_is_frozen_and_equal_values_share_a_key() {
    let schema = schema("a decimal, b int, c bool, d timestamptz, primary key (a, b, c, d)");
    let stored =
        schema.stored_key(br#"[-1.50, "20", true, "2026-03-01T01:00:00.50+02:00"]"#).unwrap();
    let frozen =
        b"\x13\x7f\xff\xff\xfe\xce\xca\xff\x15\x80\0\0\x022\0\x11\x163137.13.39!34;11;11/6,11\0";
    assert_eq!(stored, frozen[..]);
    assert_eq!(key::to_json(&stored), r#"[-1.5,20,true,"2026-02-28 23:00:00.5+00"]"#);
    let bound = |text: &str| schema.stored_bound(text.as_bytes()).unwrap();
    assert!(bound("[-1.5,20]") < stored && stored < bound("[-1.5,20^"));
    assert!(bound("[-1.5,20^") < bound("[-1.5,21]"));
    assert!(schema.stored_key(b"[-1.5]").is_err());
}

#[test]
fn a_schema_may_only_grow() {
    let old = schema(r#"id int primary key, "a, ""b" decimal(4, 2) NOT NULL"#);
    assert_eq!(schema(&old.to_string()), old);
    let change = |from, to| schema(&old.to_string().replace(from, to)).check_extends(&old).is_ok();
    assert!(change("integer", "bigint") && change("4,2) not null", "6,3), c text"));
    assert!(!change("4,2", "4,3") && !change("a, ", "c") && !change(", primary key (id)", ""));
    assert!(!change("primary", "c text not null, primary"));
    for text in ["", "id", "a int, a int", "a money", "a int default 1", "a int, primary key (b)"] {
        assert!(text.parse::<Schema>().is_err(), "{text}");
    }
}

proptest! {
    #[test]
    fn keys_sort_by_value_and_decode(rows in any::<[(bool, i8, String, f64); 2]>(), same in 0..4) {
        let [a, mut b] = rows;
        prop_assume!(a.3.is_finite() && b.3.is_finite());
        b.0 = if same > 0 { a.0 } else { b.0 };
        b.1 = if same > 1 { a.1 } else { b.1 };
        b.2 = if same > 2 { a.2.clone() } else { b.2 };
        let schema = schema("a bool, b int, c text, d decimal, primary key (a, b, c, d)");
        let [x, y] = [&a, &b].map(|of| schema.stored_key(&serde_json::to_vec(of).unwrap()).unwrap());
        prop_assert_eq!(x.partial_cmp(&y), a.partial_cmp(&b));
        prop_assert_eq!(schema.stored_key(&key::to_json(&x)).unwrap(), x);
    }
}

#[test]
fn a_columns_sql_declaration_is_frozen() {
    let stored = r#"{"name":"a","type":"text(2)","not_null":true,"sql":"char(2) DEFAULT 'x'"}"#;
    let mut column = schema("a text(2) not null").columns.remove(0);
    column.sql = Some("char(2) DEFAULT 'x'".into());
    assert_eq!(serde_json::to_string(&column).unwrap(), stored);
    assert_eq!(serde_json::from_str::<Column>(stored).unwrap(), column);
}
