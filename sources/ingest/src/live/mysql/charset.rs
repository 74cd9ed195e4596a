//! Decodes text from its column's character set. The tables of single-byte sets come from the server.
//!
//! MySQL stores bytes that are not Unicode text, such as lone surrogates, and its own conversion turns some
//! into `?`. So snapshots read unconverted bytes too, and such a value is an error.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use anyhow::{Error, Result};
use common::{Code, Refusal};

use super::connection::{Connection, quote};

const BINARY_COLLATION: usize = 63;
/// MariaDB's `uca1400` collations of UTF-8, which its catalog lists without ids.
const UCA_1400_UTF8: Range<usize> = 2048..2560;

#[derive(Clone)]
pub(super) enum Charset {
    Binary,
    Utf8,
    SingleByte(Arc<[char; 256]>),
}

pub(super) struct Charsets {
    by_name: BTreeMap<String, Charset>,
    by_collation: BTreeMap<usize, Charset>,
}

impl Charsets {
    pub(super) async fn load(connection: &mut Connection) -> Result<Self> {
        let mut by_name =
            BTreeMap::from(["utf8", "utf8mb3", "utf8mb4"].map(|it| (it.to_owned(), Charset::Utf8)));
        let bytes: String = (0..=255).map(|byte| format!("{byte:02x}")).collect();
        let sql = "SELECT character_set_name FROM information_schema.character_sets \
            WHERE maxlen = 1 AND character_set_name NOT IN ('binary', 'ascii')";
        for [name] in connection.query(sql).await? {
            let sql = format!("SELECT CONVERT(x'{bytes}' USING {})", quote(&name));
            let [text] = connection.query(&sql).await?.pop().unwrap_or_default();
            if let Ok(table) = text.chars().collect::<Vec<_>>().try_into() {
                by_name.insert(name, Charset::SingleByte(Arc::new(table)));
            }
        }
        // MySQL refuses that conversion for ASCII.
        let ascii =
            std::array::from_fn(|byte| if byte < 128 { char::from(byte as u8) } else { '?' });
        by_name.insert("ascii".to_owned(), Charset::SingleByte(Arc::new(ascii)));
        let collations =
            connection.query("SELECT id, character_set_name FROM information_schema.collations");
        let known = |[id, name]: [String; 2]| Some((id.parse().ok()?, by_name.get(&name)?.clone()));
        Ok(Self {
            by_collation: collations.await?.into_iter().filter_map(known).collect(),
            by_name,
        })
    }

    pub(super) fn named(&self, name: &str) -> Option<&Charset> {
        self.by_name.get(name)
    }

    pub(super) fn of(&self, collation: usize) -> Option<Charset> {
        match collation {
            BINARY_COLLATION => Some(Charset::Binary),
            _ if UCA_1400_UTF8.contains(&collation) => Some(Charset::Utf8),
            _ => self.by_collation.get(&collation).cloned(),
        }
    }
}

impl Charset {
    pub(super) fn decode<'a>(&self, bytes: &'a [u8]) -> Result<Cow<'a, str>> {
        let Self::SingleByte(table) = self else {
            return str::from_utf8(bytes)
                .map(Cow::Borrowed)
                .map_err(|error| invalid(bytes[error.valid_up_to()]));
        };
        let convert = |&byte: &u8| match table[usize::from(byte)] {
            '?' | char::REPLACEMENT_CHARACTER if byte != b'?' => Err(invalid(byte)),
            converted => Ok(converted),
        };
        bytes.iter().map(convert).collect()
    }
}

fn invalid(byte: u8) -> Error {
    let detail = format!(
        "a value has the byte {byte:#04x}, which is not valid text in its character set. Correct it or make \
         the column binary, then use --resnapshot; or leave the table out with --exclude"
    );
    Refusal::new(Code::SourceTable, detail).into()
}
