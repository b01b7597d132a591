//! Parses node.toml into the topology and the values of the other settings, each with its position.
//!
//! Syntax errors and unknown keys are reported here.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::{Range, RangeInclusive};

use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, Error as _, SeqAccess, Visitor};
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use super::ConfigError;

#[derive(Deserialize, Default)]
#[serde(default, expecting = "a table")]
pub(super) struct File {
    pub(crate) id: Option<Spanned<Number>>,
    pub(crate) data_dir: Option<Spanned<String>>,
    pub(crate) join: Option<Spanned<Vec<Spanned<String>>>>,
    pub(crate) cluster: ClusterTable,
    pub(crate) listen: ListenTable,
}

#[derive(Deserialize, Default)]
#[serde(default, expecting = "a table")]
pub(super) struct ClusterTable {
    #[serde(deserialize_with = "node_tables")]
    pub(crate) node: Vec<Spanned<NodeTable>>,
}

/// Gives a single table, as `[cluster.node]` is, an error that names the remedy.
fn node_tables<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Spanned<NodeTable>>, D::Error> {
    struct Tables;
    impl<'de> Visitor<'de> for Tables {
        type Value = Vec<Spanned<NodeTable>>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of tables: write [[cluster.node]] above each node")
        }

        fn visit_seq<A: serde::de::SeqAccess<'de>>(
            self,
            tables: A,
        ) -> Result<Self::Value, A::Error> {
            Vec::deserialize(serde::de::value::SeqAccessDeserializer::new(tables))
        }
    }
    deserializer.deserialize_seq(Tables)
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default, expecting = "a table: write [[cluster.node]]")]
pub(super) struct NodeTable {
    pub(crate) id: Option<Spanned<Number>>,
    pub(crate) peer: Option<Spanned<String>>,
    pub(crate) client: Option<Spanned<String>>,
    pub(crate) http: Option<Spanned<String>>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default, expecting = "a table")]
pub(super) struct ListenTable {
    pub(crate) client: Option<Spanned<String>>,
    pub(crate) peer: Option<Spanned<String>>,
    pub(crate) http: Option<Spanned<String>>,
}

/// A non-negative integer. The newtype keeps Rust type names out of error messages.
#[derive(Clone, Copy)]
pub(super) struct Number(pub u64);

impl Number {
    pub(crate) fn within(self, range: RangeInclusive<u64>) -> Result<u64, String> {
        match range.contains(&self.0) {
            true => Ok(self.0),
            false => Err(format!("is {}, expected {} to {}", self.0, range.start(), range.end())),
        }
    }
}

impl<'de> Deserialize<'de> for Number {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Number, D::Error> {
        struct NumberVisitor;
        impl Visitor<'_> for NumberVisitor {
            type Value = Number;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a whole number, 0 or above")
            }

            fn visit_u64<E: serde::de::Error>(self, value: u64) -> Result<Number, E> {
                Ok(Number(value))
            }

            fn visit_i64<E: serde::de::Error>(self, value: i64) -> Result<Number, E> {
                let unexpected = serde::de::Unexpected::Signed(value);
                let number = u64::try_from(value);
                number.map(Number).map_err(|_| E::invalid_value(unexpected, &self))
            }
        }
        deserializer.deserialize_u64(NumberVisitor)
    }
}

/// `[lowest, highest]`
#[derive(Clone, Copy)]
pub(super) struct Pair(pub u64, pub u64);

impl<'de> Deserialize<'de> for Pair {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Pair, D::Error> {
        struct PairVisitor;
        impl<'de> Visitor<'de> for PairVisitor {
            type Value = Pair;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("two whole numbers, such as [150, 300]")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Pair, A::Error> {
                let low = seq.next_element::<Number>()?;
                let low = low.ok_or_else(|| A::Error::invalid_length(0, &self))?;
                let high = seq.next_element::<Number>()?;
                let high = high.ok_or_else(|| A::Error::invalid_length(1, &self))?;
                if seq.next_element::<Number>()?.is_some() {
                    return Err(A::Error::invalid_length(3, &self));
                }
                Ok(Pair(low.0, high.0))
            }
        }
        deserializer.deserialize_seq(PairVisitor)
    }
}

/// The value of one setting.
pub(super) struct Value<'a>(Spanned<DeValue<'a>>);

impl Value<'_> {
    pub(crate) fn from_toml(text: &str) -> Option<Value<'_>> {
        DeValue::parse(text).ok().map(Value)
    }

    pub(crate) fn span(&self) -> Range<usize> {
        self.0.span()
    }

    pub(crate) fn parse<T: DeserializeOwned>(self) -> Result<T, String> {
        T::deserialize(ValueDeserializer::from(self.0)).map_err(|error| error.message().to_owned())
    }

    pub(crate) fn number(self, range: RangeInclusive<u64>) -> Result<u64, String> {
        self.parse::<Number>()?.within(range)
    }

    /// A number of bytes, or a string with a unit. As in Redis, `mb` is 2^20 and `m` is 10^6.
    pub(crate) fn bytes(self, range: RangeInclusive<u64>) -> Result<u64, String> {
        let DeValue::String(text) = self.0.get_ref() else { return self.number(range) };
        let plain =
            text.to_lowercase().replace([' ', '_'], "").replace("ib", "b").replace('i', "b");
        let (number, unit) = plain.split_at(plain.find(char::is_alphabetic).unwrap_or(plain.len()));
        let parts = number
            .parse::<f64>()
            .ok()
            .filter(|number| *number >= 0.0)
            .zip(super::settings::memory_bytes(format!("1{unit}").as_bytes()));
        let (number, unit) = parts
            .ok_or_else(|| format!("is {text:?}, expected bytes or a size such as \"512mb\""))?;
        Number((number * unit as f64) as u64).within(range)
    }

    /// A number of milliseconds, or a string with a unit.
    pub(crate) fn millis(self, range: RangeInclusive<u64>) -> Result<u64, String> {
        let DeValue::String(text) = self.0.get_ref() else { return self.number(range) };
        let duration = humantime::parse_duration(text)
            .ok()
            .filter(|duration| duration.subsec_nanos() % 1_000_000 == 0);
        let millis = text.parse().ok().or_else(|| duration?.as_millis().try_into().ok());
        Number(millis.ok_or_else(|| {
            format!("is {text:?}, expected milliseconds or a duration such as \"5s\"")
        })?)
        .within(range)
    }

    pub(crate) fn millis_pair(self) -> Result<Pair, String> {
        match self.0.get_ref().as_array().map(|items| &items[..]) {
            Some([low, high]) => Ok(Pair(
                Value(low.clone()).millis(0..=u64::MAX)?,
                Value(high.clone()).millis(0..=u64::MAX)?,
            )),
            _ => self.parse(),
        }
    }

    /// One of the named `choices`.
    pub(crate) fn choice<T: Copy>(self, choices: &[(&str, T)]) -> Result<T, String> {
        let is_switch = choices.iter().any(|(name, _)| *name == "require");
        let given: String = match self.0.get_ref() {
            DeValue::Boolean(on) if is_switch => if *on { "require" } else { "off" }.to_owned(),
            _ => self.parse()?,
        };
        if let Some((_, value)) = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(&given))
        {
            return Ok(*value);
        }
        let mut names: Vec<_> = choices.iter().map(|(name, _)| format!("{name:?}")).collect();
        let last = names.pop().unwrap_or_default();
        Err(format!("is {given:?}, expected {} or {last}", names.join(", ")))
    }
}

/// The values that `text` gives for the `known` keys, each of the form `section.name`.
pub(super) fn values<'a>(
    text: &'a str,
    known: &[&'static str],
) -> Result<BTreeMap<String, Value<'a>>, ConfigError> {
    let split = || known.iter().filter_map(|key| key.split_once('.'));
    let mut sections = vec!["id", "data_dir", "join", "cluster", "listen"];
    for (section, _) in split() {
        if !sections.contains(&section) {
            sections.push(section);
        }
    }
    let mut values = BTreeMap::new();
    for (section, content) in DeTable::parse_recoverable(text).0.into_inner() {
        let (span, section) = (section.span(), section.into_inner());
        if !sections.contains(&&*section) {
            return Err(ConfigError::at(text, Some(span), &section, &not_one_of(&sections)));
        }
        let mut names: Vec<_> =
            split().filter(|(of, _)| *of == section).map(|(_, name)| name).collect();
        if names.is_empty() {
            continue;
        }
        names.extend((section == "cluster").then_some("node"));
        let DeValue::Table(table) = content.get_ref().clone() else {
            // The value is not shown, because it may be a secret.
            let kind = if content.get_ref().is_array() { "an array" } else { "a value" };
            let problem = format!("is {kind}, expected a table: write [{section}]");
            return Err(ConfigError::at(text, Some(span), &section, &problem));
        };
        for (name, value) in table {
            let key = format!("{section}.{}", name.get_ref());
            if !names.contains(&&**name.get_ref()) {
                names.retain(|name| !super::settings::is_removed(&section, name));
                return Err(ConfigError::at(text, Some(name.span()), &key, &not_one_of(&names)));
            }
            values.insert(key, Value(value));
        }
    }
    Ok(values)
}

fn not_one_of(names: &[&str]) -> String {
    match names {
        [first, second] => format!("is an unknown key, expected `{first}` or `{second}`"),
        _ => format!("is an unknown key, expected one of `{}`", names.join("`, `")),
    }
}

/// Checks the syntax of `text` and reads the topology.
pub(super) fn parse(text: &str) -> Result<File, ConfigError> {
    toml::from_str(text).map_err(|error| {
        let span = error.span();
        let (table, _) = DeTable::parse_recoverable(text);
        let key = span.as_ref().and_then(|span| key_at(table.get_ref(), span));
        let message = error.message();
        let (key, problem) = match message.strip_prefix("unknown field ") {
            Some(rest) => (key, unknown_key(rest)),
            None if message == "duplicate key" => {
                let key = span.as_ref().and_then(|span| duplicate_key(text, span));
                (key, "is set twice; keep one".to_owned())
            }
            None => (key, message.to_owned()),
        };
        ConfigError::at(text, span, &key.unwrap_or_default(), &problem)
    })
}

/// From serde's "`x`, expected one of `a`, `b`".
fn unknown_key(rest: &str) -> String {
    match rest.split_once(", ") {
        Some((_, expected)) => format!("is an unknown key, {expected}"),
        None => "is an unknown key".to_owned(),
    }
}

/// The path of the innermost key whose name or value covers the bytes `span`.
fn key_at(table: &DeTable<'_>, span: &Range<usize>) -> Option<String> {
    let covers = |outer: Range<usize>| outer.start <= span.start && span.end <= outer.end;
    table.iter().find_map(|(name, value)| {
        let inner = match value.get_ref() {
            DeValue::Table(table) => key_at(table, span),
            DeValue::Array(items) => items.iter().find_map(|item| match item.get_ref() {
                DeValue::Table(table) => key_at(table, span),
                _ => None,
            }),
            _ => None,
        };
        match inner {
            Some(inner) => Some(format!("{}.{inner}", name.get_ref())),
            None if covers(name.span()) || covers(value.span()) => Some(name.get_ref().to_string()),
            None => None,
        }
    })
}

/// The path of the duplicate key at `span`: its name under the nearest table header above it. This
/// scans the text, because the parsed table holds only the first occurrence.
fn duplicate_key(text: &str, span: &Range<usize>) -> Option<String> {
    let name = text.get(span.clone())?.trim();
    let before = text.get(..span.start)?;
    let header_of = |line: &str| {
        let inner = line.trim_start().strip_prefix('[')?.trim_start_matches('[');
        Some(inner.split(']').next().unwrap_or(inner).trim().to_owned())
    };
    let own_line = &before[before.rfind('\n').map_or(0, |at| at + 1)..];
    if let Some(header) = header_of(own_line) {
        return Some(format!("{header}{name}"));
    }
    Some(match before.lines().rev().find_map(header_of) {
        Some(header) => format!("{header}.{name}"),
        None => name.to_owned(),
    })
}
