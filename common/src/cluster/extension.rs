//! Tagged fields that follow a frozen encoding. Through the configuration, they extend the register and every
//! message that has an epoch's plan.
//!
//! ```text
//! frozen bytes | field | field ...     read from the end, so the tags descend
//! field = data | tag 1 | word 4        little-endian
//! ```
//!
//! The frozen bytes end in an `Option<u32>`, which has 0 or 1 in the place of a tag. So they end the fields,
//! and a release without extensions refuses one instead of ignoring it.

use std::collections::BTreeMap;

use bytes::Bytes;

/// A tag with this bit has `word` bytes of data. Without it, the word is the value.
const HAS_DATA: u8 = 0x80;
/// A release that does not know a tag with this bit keeps the field and passes it on. It refuses the others.
const IS_OPTIONAL: u8 = 0x40;
const TAG_MIN: u8 = 2;
const TAIL_BYTES: usize = 5;

/// The kind of a field, and what a peer or a reader of the register needs for it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tag {
    number: u8,
    pub(crate) protocol: u16,
    pub(crate) register_format: u16,
}

/// [`Configuration::min_replicas`](super::configuration::Configuration::min_replicas).
pub(crate) const MIN_REPLICAS: Tag = Tag { number: 2, protocol: 4, register_format: 6 };
/// A feature level above 4. It is required, so that the releases below it refuse the register.
pub(crate) const FEATURE_LEVEL: Tag = Tag { number: 4, protocol: 17, register_format: 8 };
/// The nodes that serve tables, as 8 bytes each.
pub(crate) const TABLE_SERVERS: Tag = Tag { number: HAS_DATA | 5, ..FEATURE_LEVEL };
/// The cluster record. It is optional, so that 0.4.0 passes it on.
pub(crate) const RECORD: Tag = Tag { number: HAS_DATA | IS_OPTIONAL | 0x10, ..UNKNOWN };
/// Optional fields that this release does not know.
const UNKNOWN: Tag = Tag { number: IS_OPTIONAL, protocol: 11, register_format: 7 };
const KNOWN: [Tag; 4] = [MIN_REPLICAS, FEATURE_LEVEL, TABLE_SERVERS, RECORD];

/// The fields by tag.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Extension(BTreeMap<u8, Bytes>);

impl Extension {
    pub(crate) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(crate) fn with_number(self, tag: Tag, value: Option<u32>) -> Self {
        self.with_data(tag, value.map(|value| Bytes::copy_from_slice(&value.to_le_bytes())))
    }

    pub(crate) fn with_data(mut self, tag: Tag, data: Option<Bytes>) -> Self {
        self.0.extend(data.map(|data| (tag.number, data)));
        self
    }

    pub(crate) fn take_number(&mut self, tag: Tag) -> Option<u32> {
        Some(u32::from_le_bytes(*self.take_data(tag)?.first_chunk()?))
    }

    pub(crate) fn take_data(&mut self, tag: Tag) -> Option<Bytes> {
        self.0.remove(&tag.number)
    }

    /// Those of its fields.
    pub(crate) fn tags(&self) -> impl Iterator<Item = Tag> {
        self.0.keys().map(|number| known(*number).unwrap_or(UNKNOWN))
    }

    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        for (tag, value) in &self.0 {
            let length =
                u32::try_from(value.len()).expect("it was decoded, or is small").to_le_bytes();
            let (data, word) =
                if tag & HAS_DATA == 0 { (&[][..], &value[..]) } else { (&value[..], &length[..]) };
            out.extend([data, &[*tag], word].concat());
        }
    }

    /// Returns the frozen bytes and the fields after them.
    pub(crate) fn split(mut bytes: &[u8]) -> Result<(&[u8], Self), String> {
        let mut fields = BTreeMap::new();
        while let Some((rest, [tag @ TAG_MIN..=u8::MAX, word @ ..])) =
            bytes.split_last_chunk::<TAIL_BYTES>()
        {
            if tag & IS_OPTIONAL == 0 && known(*tag).is_none() {
                return Err(format!("the field {tag} needs a later release"));
            }
            let length = if tag & HAS_DATA == 0 { 0 } else { u32::from_le_bytes(*word) as usize };
            let is_in_order = fields.first_key_value().is_none_or(|(later, _)| tag < later);
            let start = rest.len().checked_sub(length).filter(|_| is_in_order);
            let (rest, data) =
                rest.split_at(start.ok_or_else(|| format!("the field {tag} is malformed"))?);
            fields.insert(
                *tag,
                Bytes::copy_from_slice(if tag & HAS_DATA == 0 { word } else { data }),
            );
            bytes = rest;
        }
        Ok((bytes, Self(fields)))
    }
}

fn known(number: u8) -> Option<Tag> {
    KNOWN.into_iter().find(|tag| tag.number == number)
}

#[cfg(test)]
mod tests {
    use super::super::configuration::Configuration;
    use crate::register::RegisterState;

    const FIELDS: &[u8] = b"\x02\x02\0\0\0\x41\x07\0\0\0abc\xc0\x03\0\0\0";

    fn decode(fields: &[u8]) -> Option<Configuration> {
        Configuration::decode(&[&Configuration::DEFAULT.encode()[..], fields].concat()).ok()
    }

    #[test]
    fn optional_fields_of_a_later_release_pass_through_a_register_of_format_7() {
        let mut state = RegisterState::empty();
        state.membership.seats.configure(decode(FIELDS).unwrap());
        assert_eq!(state.membership.seats.configuration().min_replicas, Some(2));
        assert_eq!(state.membership.seats.protocol(), 11);
        let bytes = state.encode();
        let hex = String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
        assert_eq!(hex, include_str!("register-7.hex").replace('\n', ""));
        assert!(bytes[..bytes.len() - 4].ends_with(FIELDS) && bytes[4] == 7);
        assert_eq!(RegisterState::decode(&bytes), Ok(state));
    }

    #[test]
    fn required_fields_of_a_later_release_and_malformed_ones_are_refused() {
        for fields in [
            &b"\x03\x01\0\0\0"[..],
            b"\x02\0\0\0\0",
            b"\x02\x01\x01\0\0",
            b"\x02\x01\0\0\0\x02\x01\0\0\0",
            b"\xc0\xff\0\0\0",
        ] {
            assert_eq!(decode(fields), None, "{fields:?}");
        }
    }
}
