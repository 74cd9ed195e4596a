//! Random tables, as other programs export them, import equal or are refused. With `--quoting`, all import.

use std::env;
use std::io::Write;
use std::process::{Command, Stdio};

use common::Prng;
use serde_json::{Value, json};

use crate::ingest::harness::Harness;

const TABLES_PER_DIALECT: usize = 12;
const FRAGMENTS: [&str; 14] =
    ["", " ", "\"", "\"x\"", "7\"", ",", ";", "\t", "|", "\n", "\\", "\\n", "\\N", "é"];
const PYTHON_WRITER: &str = "import csv, io, json, sys
text = io.StringIO()
csv.writer(text, **eval(f'dict({sys.argv[1]})')).writerows(json.load(sys.stdin))
sys.stdout.buffer.write(text.getvalue().encode(sys.argv[2]))";

/// Rows of `id`, `a` and `b`.
pub(crate) type Table = Vec<[String; 3]>;

#[test]
#[cfg_attr(not(feature = "python"), ignore = "needs Python")]
fn tables_of_pythons_csv_module() {
    let harness = Harness::start();
    let escaping = r"escapechar='\\', doublequote=False";
    for (number, (options, encoding, quoting)) in [
        ("", "utf-8-sig", "csv"),
        ("dialect='excel-tab'", "utf-16", "csv"),
        ("dialect='unix', delimiter=';'", "utf-8", "csv"),
        ("delimiter='|', quoting=csv.QUOTE_NONNUMERIC", "utf-8", "csv"),
        (escaping, "utf-8", "csv-backslash"),
        (&format!("{escaping}, quoting=csv.QUOTE_ALL"), "utf-8", "csv-backslash"),
        (&format!("{escaping}, quoting=csv.QUOTE_NONE, dialect='excel-tab'"), "utf-8", "backslash"),
    ]
    .into_iter()
    .enumerate()
    {
        check(&harness, &format!("python{number}"), quoting, |table| {
            let rows = [&[["id", "a", "b"].map(str::to_owned)], &table[..]].concat();
            let mut python = Command::new("python3");
            python.args(["-c", PYTHON_WRITER, options, encoding]);
            let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
            child.stdin.take().unwrap().write_all(json!(rows).to_string().as_bytes()).unwrap();
            child.wait_with_output().unwrap().stdout
        });
    }
}

/// `MILLRACE_SEED` gives other tables.
pub(crate) fn check(
    harness: &Harness,
    name: &str,
    quoting: &str,
    export: impl Fn(&Table) -> Vec<u8>,
) {
    let seed = env::var("MILLRACE_SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut prng, mut detected_count) = (Prng::derive(seed, name, 0), 0);
    for number in 0..TABLES_PER_DIALECT {
        let table = draw(&mut prng, quoting);
        let content = export(&table);
        let path = harness.file("table", &content);
        let case = format!("seed {seed}, {name}: {:?}", String::from_utf8_lossy(&content));
        let stream = format!("{name}-{number}/t");
        let import = ["import", &path, "--stream", &stream, "--key", "id"];
        let detected = harness.node.try_cli(&import);
        if detected.code == Some(0) {
            detected_count += 1;
        } else {
            assert_eq!(detected.code, Some(3), "{case}: {detected:?}");
            let told = harness.node.try_cli(&[&import[..], &["--quoting", quoting]].concat());
            assert_eq!(told.code, Some(0), "{case}: {told:?}");
        }
        let stored = harness.node.cli(&["pull", &stream]).json();
        let values = stored.iter().map(|record| record["value"].as_str().unwrap());
        let values: Vec<Value> = values.map(|value| serde_json::from_str(value).unwrap()).collect();
        let expected = table.iter().map(|[id, a, b]| json!({"id": id, "a": a, "b": b}));
        assert_eq!(values, Vec::from_iter(expected), "{case}");
    }
    assert!(detected_count > 0, "seed {seed}: every table of {name} needed an option");
}

/// Each table uses few special characters, so that a wrong reading is often valid.
fn draw(prng: &mut Prng, quoting: &str) -> Table {
    let special = [(); 2].map(|()| *prng.pick(&FRAGMENTS));
    let cell = |prng: &mut Prng| loop {
        let parts = (0..prng.between(1, 2)).map(|_| *prng.pick(&[special[0], special[1], "x"]));
        let cell: String = parts.collect();
        // Written without quotes, such a value is exactly what a CSV writer makes of another.
        let looks_quoted = cell.starts_with('"') && cell.contains("\"\"");
        let is_writable = match quoting {
            "none" => !looks_quoted && !cell.contains(['\t', '|', '\n']),
            "backslash" => !looks_quoted,
            _ => true,
        };
        if is_writable {
            break cell;
        }
    };
    (0..prng.between(1, 4)).map(|id| [id.to_string(), cell(prng), cell(prng)]).collect()
}
