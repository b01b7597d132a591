//! Protobuf's JSON mapping, as etcd's gateway uses it.
//!
//! Bytes are base64, 64-bit integers are strings, enumerations are names, and a field with its
//! default value is omitted. Input may also have numbers for both, and field names in camel case.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde_json::Value;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// A message or a field. `names` are those of an enumeration's values, and otherwise empty.
pub(crate) trait Json: Sized {
    fn write_json(&self, names: &[&str], out: &mut String);

    fn to_json(&self) -> String {
        let mut out = String::new();
        self.write_json(&[], &mut out);
        out
    }

    /// The error says what was expected.
    fn from_json(value: &Value, names: &[&str]) -> Result<Self, String>;
}

/// Separates the next item of an array, or field of an object, from the one before it.
pub(crate) fn separate(out: &mut String) {
    if !out.ends_with(['[', '{']) {
        out.push(',');
    }
}

/// Whether `given` names the field, in snake case or in camel case.
pub(crate) fn is_field(given: &str, field: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
    }
    letters(given).eq(letters(field))
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Json for $type {
            fn write_json(&self, _: &[&str], out: &mut String) {
                write!(out, "\"{self}\"").expect("a String accepts all writes");
            }

            fn from_json(value: &Value, _: &[&str]) -> Result<$type, String> {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                text.parse().or(Err("expected an integer".to_owned()))
            }
        }
    )*};
}

integers!(i64, u64);

/// Only enumerations have this type.
impl Json for i32 {
    fn write_json(&self, names: &[&str], out: &mut String) {
        match names.get(*self as usize) {
            Some(name) => out.extend(["\"", name, "\""]),
            None => out.push_str(&self.to_string()),
        }
    }

    fn from_json(value: &Value, names: &[&str]) -> Result<i32, String> {
        let named = names.iter().position(|name| value == name).map(|at| at as i32);
        let numbered = || i64::from_json(value, &[]).ok()?.try_into().ok();
        named.or_else(numbered).ok_or_else(|| format!("expected one of {}", names.join(", ")))
    }
}

impl Json for bool {
    fn write_json(&self, _: &[&str], out: &mut String) {
        out.push_str(if *self { "true" } else { "false" });
    }

    fn from_json(value: &Value, _: &[&str]) -> Result<bool, String> {
        value.as_bool().ok_or_else(|| "expected true or false".to_owned())
    }
}

impl Json for String {
    fn write_json(&self, _: &[&str], out: &mut String) {
        out.push_str(&Value::from(self.as_str()).to_string());
    }

    fn from_json(value: &Value, _: &[&str]) -> Result<String, String> {
        value.as_str().map(str::to_owned).ok_or_else(|| "expected a string".to_owned())
    }
}

impl Json for Bytes {
    fn write_json(&self, _: &[&str], out: &mut String) {
        out.push('"');
        BASE64.encode_string(self, out);
        out.push('"');
    }

    fn from_json(value: &Value, _: &[&str]) -> Result<Bytes, String> {
        let standard = value.as_str().map(|text| text.replace('-', "+").replace('_', "/"));
        let bytes = standard.and_then(|text| BASE64.decode(text.replace(['\r', '\n'], "")).ok());
        bytes.map(Bytes::from).ok_or_else(|| "expected a string in base64".to_owned())
    }
}

impl<T: Json> Json for Option<T> {
    fn write_json(&self, names: &[&str], out: &mut String) {
        match self {
            Some(inner) => inner.write_json(names, out),
            None => out.push_str("null"),
        }
    }

    fn from_json(value: &Value, names: &[&str]) -> Result<Option<T>, String> {
        T::from_json(value, names).map(Some)
    }
}

impl<T: Json> Json for Box<T> {
    fn write_json(&self, names: &[&str], out: &mut String) {
        T::write_json(self, names, out);
    }

    fn from_json(value: &Value, names: &[&str]) -> Result<Box<T>, String> {
        T::from_json(value, names).map(Box::new)
    }
}

impl<T: Json> Json for Vec<T> {
    fn write_json(&self, names: &[&str], out: &mut String) {
        out.push('[');
        for item in self {
            separate(out);
            item.write_json(names, out);
        }
        out.push(']');
    }

    fn from_json(value: &Value, names: &[&str]) -> Result<Vec<T>, String> {
        let items = value.as_array().ok_or("expected an array")?;
        items.iter().map(|item| T::from_json(item, names)).collect()
    }
}
