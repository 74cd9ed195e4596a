//! Encodes structures field by field.

use common::archive::ArchiveId;
use common::{Epoch, Offset, StreamId, Version, WallTime};

/// A value with a stored form.
pub(crate) trait Codec: Sized {
    fn put(&self, out: &mut Vec<u8>);

    /// Decodes the start of `input`, and advances it.
    fn take(input: &mut &[u8]) -> Option<Self>;
}

pub(crate) fn encode(value: &impl Codec) -> Vec<u8> {
    let mut out = Vec::new();
    value.put(&mut out);
    out
}

/// `None` unless `bytes` have this checksum and are exactly one value.
pub(crate) fn decode<T: Codec>(mut bytes: &[u8], checksum: u32) -> Option<T> {
    if crc32c::crc32c(bytes) != checksum {
        return None;
    }
    T::take(&mut bytes).filter(|_| bytes.is_empty())
}

/// Declares a structure whose stored form is its fields.
macro_rules! stored {
    ($(#[$meta:meta])* struct $($rest:tt)*) => {
        stored! { $(#[$meta])* pub(crate) struct $($rest)* }
    };
    ($(#[$meta:meta])* $vis:vis struct $name:ident { $($(#[$doc:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, Debug, Default)]
        $vis struct $name {
            $($(#[$doc])* $vis $field: $type,)*
        }

        impl $crate::format::Codec for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                Some(Self { $($field: $crate::format::Codec::take(input)?,)* })
            }
        }
    };
}
pub(super) use stored;

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Codec for $type {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                let (first, rest) = input.split_first_chunk()?;
                *input = rest;
                Some(Self::from_le_bytes(*first))
            }
        }
    )*};
}
integers!(u8, u32, u64, i64, u128);

macro_rules! newtypes {
    ($($type:ty: $new:expr),*) => {$(
        impl Codec for $type {
            fn put(&self, out: &mut Vec<u8>) {
                self.0.put(out);
            }

            fn take(input: &mut &[u8]) -> Option<Self> {
                u64::take(input).map($new)
            }
        }
    )*};
}
newtypes!(Version: Self, Offset: Self, StreamId: Self, Epoch: Self, WallTime: Self, ArchiveId: Self::new);

impl Codec for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        u8::take(input).map(|byte| byte != 0)
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        u32::try_from(self.len()).expect("lists are split into pages").put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        (0..u32::take(input)?).map(|_| T::take(input)).collect()
    }
}

impl Codec for String {
    fn put(&self, out: &mut Vec<u8>) {
        self.as_bytes().to_vec().put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Self::from_utf8(Vec::take(input)?).ok()
    }
}
