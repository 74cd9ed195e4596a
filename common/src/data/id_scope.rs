//! The owner (scope) of an idempotency id.
//!
//! An id that an application chose belongs to its principal, and must be remembered for the whole id TTL. An
//! id that a client library generated is random, so it needs no owner, and matters only for seconds.

use bytes::{Buf, Bytes};

use crate::IdempotencyId;
use crate::record::Record;

/// The header of an id's record. Earlier releases ignore it.
const HEADER: &[u8] = b"scope";
/// Keeps an application's id with a checksum of its own from passing as generated.
const GENERATED_SEED: u32 = 0x6d69_6c6c;

/// The owner of the ids on one connection. The default is that of ids stored without an owner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[non_exhaustive]
pub struct IdScope {
    /// A hash of the principal's name; 0 without a policy.
    pub principal: u64,
    /// The id is known to be an application's. Clients before protocol 4 do not mark generated ids.
    pub is_application: bool,
}

impl IdScope {
    /// The scope of the ids that are not [generated](IdempotencyId::generated).
    #[must_use]
    pub const fn new(principal: u64, is_application: bool) -> Self {
        Self { principal, is_application }
    }

    /// The scope of one id on this connection.
    #[must_use]
    pub fn of(self, id: IdempotencyId) -> Self {
        if id.is_generated() { Self::default() } else { self }
    }

    /// Whether a lookup in this scope sees an id that was stored in `other`. Principal 0 matches any.
    #[must_use]
    pub const fn sees(self, other: Self) -> bool {
        self.principal == other.principal || self.principal == 0 || other.principal == 0
    }

    /// The headers of an id's record.
    #[must_use]
    pub fn to_headers(self) -> Vec<(Bytes, Bytes)> {
        if self == Self::default() {
            return Vec::new();
        }
        let value = [&self.principal.to_le_bytes()[..], &[u8::from(self.is_application)]].concat();
        vec![(HEADER.into(), value.into())]
    }

    /// The scope of an id's record.
    #[must_use]
    pub fn from_record(record: &Record) -> Self {
        Self::from_headers(record.headers.iter().map(|(name, value)| (&name[..], &value[..])))
    }

    /// The scope of an id's record with these headers.
    pub fn from_headers<'a>(mut headers: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> Self {
        let read = |mut value: &[u8]| {
            Some(Self::new(value.try_get_u64_le().ok()?, value.try_get_u8().ok()? & 1 == 1))
        };
        let header = headers.find(|(name, _)| *name == HEADER);
        header.and_then(|(_, value)| read(value)).unwrap_or_default()
    }
}

impl IdempotencyId {
    /// An id for a client library's own retries: 12 random bytes and their checksum.
    #[must_use]
    pub fn generated(mut random: [u8; 16]) -> Self {
        let checksum = checksum(&random);
        random[12..].copy_from_slice(&checksum);
        Self(random)
    }

    /// Whether it has the form of [`IdempotencyId::generated`].
    #[must_use]
    pub fn is_generated(&self) -> bool {
        self.0[12..] == checksum(&self.0)
    }
}

fn checksum(id: &[u8; 16]) -> [u8; 4] {
    crc32c::crc32c_append(GENERATED_SEED, &id[..12]).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_scopes_and_generated_ids_keep_their_meaning() {
        let scope = IdScope::new(0x0102, true);
        let headers = vec![("scope".into(), Bytes::from_static(&[2, 1, 0, 0, 0, 0, 0, 0, 1]))];
        assert_eq!(scope.to_headers(), headers);
        assert_eq!(IdScope::from_record(&Record { headers, ..Record::put("k", "") }), scope);
        assert_eq!(IdScope::from_record(&Record::put("k", "")), IdScope::default());

        let generated = IdempotencyId::generated([7; 16]);
        assert_eq!(generated.to_string(), "0707070707070707070707072a4c37c9");
        assert_eq!(scope.of(generated), IdScope::default());
        let mut numbered = (0..10_000_u128).map(|number| IdempotencyId(number.to_be_bytes()));
        assert!(numbered.all(|id| scope.of(id) == scope));
    }
}
