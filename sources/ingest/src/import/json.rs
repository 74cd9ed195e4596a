//! Reads JSON Lines. Keys are sorted and whitespace and escapes are normalized; numbers are copied as text.

use std::borrow::Cow;
use std::fmt;
use std::io::BufRead;

use anyhow::{Context, Result, bail};
use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::errors::{malformed, quoted};
use super::options::Import;
use super::rows::{Cell, ROW_BYTES_MAX, Row, RowBuilder, check_size, not_utf8};
use crate::lines::Lines;

const DEPTH_MAX: u32 = 64;

pub(super) fn read(
    reader: impl BufRead,
    import: &Import,
    mut visit: impl FnMut(&Row<'_>) -> Result<()>,
) -> Result<()> {
    // Reused while consecutive lines have the same keys.
    let mut cached: Option<(Vec<String>, RowBuilder<'_>)> = None;
    let mut read_line = |line, bytes: &[u8]| {
        if bytes.len() > ROW_BYTES_MAX {
            check_size(normalized_bytes_min(bytes))?;
        }
        let Object(fields) = parse(str::from_utf8(bytes).map_err(|_| not_utf8())?)?;
        let names = Vec::from_iter(fields.iter().map(|(name, _)| &*name.0));
        let (_, builder) = match &mut cached {
            Some(same) if same.0 == names => same,
            other => {
                let owned = names.iter().map(ToString::to_string).collect();
                other.insert((owned, RowBuilder::new(import, &names)?))
            }
        };
        let is_text = |raw: &RawValue| raw.get().starts_with('"');
        let texts = fields.iter().map(|(_, raw)| {
            if is_text(raw) { Ok(parse::<Text<'_>>(raw.get())?.0) } else { normalize(raw.get(), 1) }
        });
        let texts = texts.collect::<Result<Vec<_>>>()?;
        let cells = fields.iter().zip(&texts);
        let cells = cells
            .map(|((_, raw), text)| if is_text(raw) { Cell::Text(text) } else { Cell::Json(text) });
        visit(&builder.build(line, cells)?)
    };
    let (mut lines, mut line) = (Lines::new(reader, None), 0);
    while lines.advance().with_context(|| lines.to_string())? {
        line += 1;
        if !lines.current().is_empty() {
            read_line(line, lines.current()).with_context(|| lines.to_string())?;
        }
    }
    Ok(())
}

/// Parsing takes many times the memory of a line, so a row that cannot fit is refused without it.
fn normalized_bytes_min(json: &[u8]) -> usize {
    let (mut count, mut is_text, mut bytes) = (0, false, json.iter());
    while let Some(byte) = bytes.next() {
        count += usize::from(is_text || !byte.is_ascii_whitespace());
        is_text ^= *byte == b'"';
        if *byte == b'\\' && bytes.next() == Some(&b'u') {
            bytes.nth(3);
        }
    }
    count
}

fn normalize(json: &str, depth: u32) -> Result<Cow<'_, str>> {
    if depth > DEPTH_MAX {
        bail!(malformed(format!("a value is nested deeper than the limit of {DEPTH_MAX}")));
    }
    Ok(match json.as_bytes().first() {
        Some(b'{') => {
            let fields = parse::<Object<'_>>(json)?.0.into_iter().map(|(name, raw)| {
                Ok(format!(
                    "{}:{}",
                    serde_json::to_string(&name.0)?,
                    normalize(raw.get(), depth + 1)?
                ))
            });
            format!("{{{}}}", fields.collect::<Result<Vec<_>>>()?.join(",")).into()
        }
        Some(b'[') => {
            let mut array = String::from("[");
            for (at, raw) in parse::<Vec<&RawValue>>(json)?.into_iter().enumerate() {
                array.extend((at > 0).then_some(','));
                array.push_str(&normalize(raw.get(), depth + 1)?);
            }
            (array + "]").into()
        }
        Some(b'"') => serde_json::to_string(&parse::<Text<'_>>(json)?.0)?.into(),
        _ => json.into(),
    })
}

fn parse<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T> {
    serde_json::from_str(json).map_err(|error| {
        let cause = error.to_string().replace(" line 1 column", " column");
        malformed(format!("each line must be one JSON object: {cause}")).into()
    })
}

#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// Fields, sorted by name. A map would silently drop a repeated name.
#[derive(Default)]
struct Object<'a>(Vec<(Text<'a>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Object<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Object<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(field) = map.next_entry()? {
            self.0.push(field);
        }
        self.0.sort_unstable_by(|(one, _), (other, _)| one.0.cmp(&other.0));
        match self.0.array_windows().find(|[(one, _), (other, _)]| one.0 == other.0) {
            Some([(name, _), _]) => {
                Err(de::Error::custom(format!("the key {} is repeated", quoted(&name.0))))
            }
            None => Ok(self),
        }
    }
}
