//! Declares the JSON objects of the status, and which of their keys are in a summary.

use std::collections::BTreeMap;

use serde_json::Value;

/// Declares public structs. Reading ignores unknown keys, and gives missing ones their defaults.
macro_rules! objects {
    ($(
        $(#[$attribute:meta])*
        struct $name:ident { $($(#[$meta:meta])* $field:ident: $type:ty $([$mark:ident])?),* $(,)? }
    )*) => {$(
        $(#[$attribute])*
        #[derive(Clone, Debug, Default, serde::Deserialize, serde::Serialize)]
        #[serde(default)]
        pub struct $name { $($(#[$meta])* pub $field: $type),* }

        impl crate::object::Summary for $name {
            fn summary(json: &mut serde_json::Value) {
                crate::object::keep(json, &[$($((stringify!($field), <$type>::$mark),)?)*]);
            }
        }
    )*};
}
pub(crate) use objects;

type Reduce = fn(&mut Value);

pub(crate) trait Summary {
    /// Reduces the JSON of this type to the keys that are marked `[summary]`.
    fn summary(_json: &mut Value) {}
}

pub(crate) fn keep(json: &mut Value, marked: &[(&str, Reduce)]) {
    let Value::Object(object) = json else { return };
    object.retain(|key, value| {
        let field = marked.iter().find(|(name, _)| name == key);
        field.inspect(|(_, reduce)| reduce(value)).is_some()
    });
}

impl<T: Summary> Summary for Option<T> {
    fn summary(json: &mut Value) {
        T::summary(json);
    }
}

impl<T: Summary> Summary for Vec<T> {
    fn summary(json: &mut Value) {
        json.as_array_mut().into_iter().flatten().for_each(T::summary);
    }
}

// These are kept whole.
impl<T> Summary for BTreeMap<String, T> {}
impl Summary for String {}
impl Summary for bool {}
impl Summary for i64 {}
impl Summary for u64 {}
impl Summary for usize {}
