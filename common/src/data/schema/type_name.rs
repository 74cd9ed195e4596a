//! The names of types, in PostgreSQL's spellings and in those that schemas print.

use super::DataType;

/// As in PostgreSQL.
const PRECISION_MAX: u32 = 1000;
const FRACTION_DIGITS_MAX: u32 = 6;

/// A type as it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TypeName {
    /// Without its limits.
    pub base: DataType,
    /// The numbers in its parentheses, which are not checked.
    pub limits: Vec<u64>,
    /// What only SQL tells apart.
    pub spelling: Spelling,
}

/// How the name of a type differs from PostgreSQL's usual one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spelling {
    /// It does not.
    Usual,
    /// Text that SQL pads with spaces.
    Char,
    /// Text.
    Varchar,
    /// PostgreSQL lacks the name, or means another type by it.
    Other,
}

impl TypeName {
    /// In any case, and with any spaces.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        use DataType::*;
        let text = text.to_ascii_lowercase();
        let (before, limits, after) = match text.split_once('(') {
            Some((before, rest)) => {
                let (list, after) = rest.split_once(')')?;
                let limits = list.split(',').map(|of| of.trim().parse().ok());
                (before, limits.collect::<Option<_>>()?, after)
            }
            None => (&*text, Vec::new(), ""),
        };
        let words = Vec::from_iter(before.split_whitespace().chain(after.split_whitespace()));
        let (base, spelling) = match words[..] {
            ["boolean" | "bool"] => (Boolean, Spelling::Usual),
            ["smallint" | "int2"] => (Smallint, Spelling::Usual),
            ["integer" | "int" | "int4"] => (Integer, Spelling::Usual),
            ["bigint" | "int8"] => (Bigint, Spelling::Usual),
            ["real" | "float4"] => (Real, Spelling::Usual),
            ["double", "precision"] | ["float8" | "float"] => (Double, Spelling::Usual),
            ["double"] => (Double, Spelling::Other),
            ["decimal" | "numeric" | "dec"] => (Decimal(None), Spelling::Usual),
            ["text"] => (Text(None), Spelling::Usual),
            ["varchar"] | ["character", "varying"] => (Text(None), Spelling::Varchar),
            ["char" | "character"] => (Text(None), Spelling::Char),
            ["bytea"] => (Bytes, Spelling::Usual),
            ["bytes"] => (Bytes, Spelling::Other),
            ["date"] => (Date, Spelling::Usual),
            ["time"] | ["time", "without", "time", "zone"] => (Time, Spelling::Usual),
            ["timestamp"] | ["timestamp", "without", "time", "zone"] => {
                (Timestamp, Spelling::Usual)
            }
            ["timestamptz"] | ["timestamp", "with", "time", "zone"] => {
                (Timestamptz, Spelling::Usual)
            }
            ["uuid"] => (Uuid, Spelling::Usual),
            ["json"] => (Json, Spelling::Usual),
            ["jsonb"] => (Json, Spelling::Other),
            _ => return None,
        };
        let limits = if spelling == Spelling::Char && limits.is_empty() { vec![1] } else { limits };
        Some(Self { base, limits, spelling })
    }

    /// `None` if the type cannot have these limits.
    pub(super) fn data_type(&self) -> Option<DataType> {
        use DataType::*;
        let limits = self.limits.iter().map(|of| u32::try_from(*of).ok());
        Some(match (&self.base, &limits.collect::<Option<Vec<_>>>()?[..]) {
            (base, []) | (base @ (Time | Timestamp | Timestamptz), [_]) => base.clone(),
            (Decimal(_), &[all @ 1..=PRECISION_MAX]) => Decimal(Some((all, 0))),
            (Decimal(_), &[all @ 1..=PRECISION_MAX, scale]) if scale <= all => {
                Decimal(Some((all, scale)))
            }
            (Text(_), &[chars @ 1..=u32::MAX]) => Text(Some(chars)),
            _ => return None,
        })
    }

    /// For [`Column::sql`](super::Column::sql), if SQL treats it otherwise than its data type.
    pub(super) fn sql(&self) -> Option<String> {
        match (&self.base, &self.limits[..]) {
            (_, [chars]) if self.spelling == Spelling::Char => Some(format!("char({chars})")),
            (time @ (DataType::Time | DataType::Timestamp | DataType::Timestamptz), &[digits]) => {
                Some(format!("{time}({})", digits.min(FRACTION_DIGITS_MAX.into())))
            }
            _ => None,
        }
    }
}
