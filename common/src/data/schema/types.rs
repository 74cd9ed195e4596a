//! The types of columns.

use core::fmt;

use serde::{Deserialize, Serialize};

use super::TypeName;

/// The type of a column. The manual lists how JSON spells the values of each.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
#[non_exhaustive]
pub enum DataType {
    /// `true` or `false`.
    Boolean,
    /// A signed integer of 16 bits.
    Smallint,
    /// A signed integer of 32 bits.
    Integer,
    /// A signed integer of 64 bits.
    Bigint,
    /// A float of 32 bits.
    Real,
    /// A float of 64 bits.
    Double,
    /// An exact number, with an optional precision and scale.
    Decimal(Option<(u32, u32)>),
    /// With an optional limit in characters.
    Text(Option<u32>),
    /// In hexadecimal.
    Bytes,
    /// A day.
    Date,
    /// A time of day, in microseconds.
    Time,
    /// A date and time without a zone.
    Timestamp,
    /// An instant.
    Timestamptz,
    /// With its hyphens.
    Uuid,
    /// A string that holds a JSON document.
    Json,
    /// A captured array, as a string in PostgreSQL's syntax.
    Array(Box<Self>),
    /// A name that this release does not know.
    Unknown(String),
}

impl DataType {
    #[doc(hidden)]
    #[must_use]
    pub const fn is_number(&self) -> bool {
        use DataType::*;
        matches!(self, Smallint | Integer | Bigint | Real | Double | Decimal(_))
    }

    /// Whether it takes every value of `other`, with the same meaning.
    pub(super) fn includes(&self, other: &Self) -> bool {
        use DataType::*;
        match (self, other) {
            (Bigint, Smallint | Integer) | (Integer, Smallint) => true,
            (Text(None), Text(_)) | (Decimal(None), Decimal(_)) => true,
            (Text(Some(new)), Text(Some(old))) => new >= old,
            (Decimal(Some(new)), Decimal(Some(old))) => {
                new.1 >= old.1 && new.0.saturating_sub(new.1) >= old.0.saturating_sub(old.1)
            }
            _ => self == other,
        }
    }

    /// For an error message.
    pub(super) const fn hint(&self) -> &'static str {
        match self {
            Self::Bytes => ", a string of hexadecimal digits",
            Self::Date => r#", such as "2026-03-01""#,
            Self::Time => r#", such as "10:00:00.5""#,
            Self::Timestamp => r#", such as "2026-03-01 10:00:00.5""#,
            Self::Timestamptz => r#", such as "2026-03-01 10:00:00.5+02""#,
            Self::Json => ", a string that holds JSON",
            _ => "",
        }
    }

    fn scalar(text: &str) -> Option<Self> {
        TypeName::parse(text)?.data_type()
    }
}

impl From<String> for DataType {
    fn from(name: String) -> Self {
        let text = name.trim().to_ascii_lowercase();
        let known = match text.strip_suffix("[]") {
            Some(element) => Self::scalar(element).map(|of| Self::Array(of.into())),
            None => Self::scalar(&text),
        };
        known.unwrap_or(Self::Unknown(name))
    }
}

impl From<DataType> for String {
    fn from(data_type: DataType) -> Self {
        data_type.to_string()
    }
}

impl fmt::Display for DataType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Boolean => "boolean",
            Self::Smallint => "smallint",
            Self::Integer => "integer",
            Self::Bigint => "bigint",
            Self::Real => "real",
            Self::Double => "double",
            Self::Decimal(None) => "decimal",
            Self::Decimal(Some((precision, scale))) => {
                return write!(f, "decimal({precision},{scale})");
            }
            Self::Text(None) => "text",
            Self::Text(Some(max)) => return write!(f, "text({max})"),
            Self::Bytes => "bytes",
            Self::Date => "date",
            Self::Time => "time",
            Self::Timestamp => "timestamp",
            Self::Timestamptz => "timestamptz",
            Self::Uuid => "uuid",
            Self::Json => "json",
            Self::Array(element) => return write!(f, "{element}[]"),
            Self::Unknown(name) => name,
        })
    }
}
