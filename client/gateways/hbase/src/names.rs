//! The names of tables and families in HBase and in Tidemark.
//!
//! A name that Tidemark allows stays as it is. Any other is escaped, and so is one that would be taken for the escaped
//! form of another. No two names share a form.
//!
//! ```text
//! table    readings        readings
//!          iot:readings    hb.iot.readings
//!          2024            hb.default.2024
//!          too long        hb-, the first 36 bytes, -, and 24 digits of a hash
//! family   0               hb.0
//!          a b             hb.a--20b
//!          hb.0            hb.hb.0
//! ```
//! The prefix does not start with an underscore, because exports hide such families. A hashed name cannot be reversed,
//! so the catalog stores the original.

use crate::exception::{Class, Exception, Result};
use crate::limits::TABLE_NAME_BYTES_MAX;
use crate::pb;
use bytes::Bytes;
use std::fmt::{self, Display};
use std::str::FromStr;
use tidemark_base::limits::NAME_BYTES_MAX;
use tidemark_base::value::excerpt;

/// The namespace of a table whose name has none.
pub(crate) const DEFAULT_NAMESPACE: &str = "default";
/// The namespace of HBase's own tables. Clients can reach only `hbase:meta` in it.
pub(crate) const SYSTEM_NAMESPACE: &str = "hbase";

const ESCAPED_PREFIX: &str = "hb.";
const HASHED_PREFIX: &str = "hb-";
const HASH_DIGITS: usize = 24;
/// Clients throw an exception when they receive a table or namespace of this name.
const FORBIDDEN: &str = "zookeeper";

/// The name of a table in HBase.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TableName {
    pub(crate) namespace: String,
    pub(crate) qualifier: String,
}

impl TableName {
    /// `hbase:meta`.
    pub(crate) fn meta() -> TableName {
        TableName {
            namespace: SYSTEM_NAMESPACE.to_owned(),
            qualifier: "meta".to_owned(),
        }
    }

    pub(crate) fn is_meta(&self) -> bool {
        self.namespace == SYSTEM_NAMESPACE && self.qualifier == "meta"
    }

    pub(crate) fn from_pb(name: &pb::TableName) -> Result<TableName> {
        let text = String::from_utf8_lossy;
        TableName::new(&text(&name.namespace), &text(&name.qualifier))
    }

    pub(crate) fn to_pb(&self) -> pb::TableName {
        pb::TableName {
            namespace: self.namespace.clone().into(),
            qualifier: self.qualifier.clone().into(),
        }
    }

    /// The name in Tidemark. Fails as if the table did not exist for the system namespace, which hides the state table.
    pub(crate) fn to_tidemark(&self) -> Result<String> {
        if self.namespace == SYSTEM_NAMESPACE {
            return Err(self.not_found());
        }
        if self.stays() {
            return Ok(self.qualifier.clone());
        }
        let escaped = self.escaped();
        if escaped.len() <= NAME_BYTES_MAX {
            return Ok(escaped);
        }
        let kept = NAME_BYTES_MAX - HASHED_PREFIX.len() - 1 - HASH_DIGITS;
        let name = self.to_string();
        let start = escape(name.replace(':', ".").as_bytes());
        let hash = format!("{:032x}", xxhash_rust::xxh3::xxh3_128(name.as_bytes()));
        Ok(format!("{HASHED_PREFIX}{start:.kept$}-{hash:.HASH_DIGITS$}"))
    }

    /// The inverse of [`TableName::to_tidemark`]. `None` if the name [is hashed](is_hashed) or clients cannot use it.
    pub(crate) fn from_tidemark(name: &str) -> Option<TableName> {
        let name = match TableName::unescaped(name) {
            Some(original) => original,
            None if is_hashed(name) || !is_valid(name.as_bytes()) => return None,
            None => TableName::new(DEFAULT_NAMESPACE, name).ok()?,
        };
        (name.namespace != SYSTEM_NAMESPACE).then_some(name)
    }

    /// The exception for a table that does not exist. Its message is the name, as in HBase.
    pub(crate) fn not_found(&self) -> Exception {
        Exception::new(Class::TableNotFound, self.to_string())
    }

    fn new(namespace: &str, qualifier: &str) -> Result<TableName> {
        let namespace = if namespace.is_empty() {
            DEFAULT_NAMESPACE
        } else {
            namespace
        };
        check_namespace(namespace)?;
        let is_legal = qualifier.starts_with(is_word) && qualifier.chars().all(|c| is_word(c) || c == '-' || c == '.');
        if !is_legal || qualifier == FORBIDDEN {
            let shown = excerpt(qualifier.as_bytes());
            return Err(Exception::invalid(format!("\"{shown}\" is not a valid table name")));
        }
        if namespace.len() + 1 + qualifier.len() > TABLE_NAME_BYTES_MAX {
            let feature = format!("table names of more than {TABLE_NAME_BYTES_MAX} bytes, including the namespace");
            return Err(Exception::unsupported(feature));
        }
        Ok(TableName {
            namespace: namespace.to_owned(),
            qualifier: qualifier.to_owned(),
        })
    }

    /// Whether Tidemark uses the same name.
    fn stays(&self) -> bool {
        let name = &self.qualifier;
        self.namespace == DEFAULT_NAMESPACE
            && is_valid(name.as_bytes())
            && !is_hashed(name)
            && TableName::unescaped(name).is_none()
    }

    fn escaped(&self) -> String {
        let (namespace, qualifier) = (escape(self.namespace.as_bytes()), escape(self.qualifier.as_bytes()));
        format!("{ESCAPED_PREFIX}{namespace}.{qualifier}")
    }

    /// The name that is escaped as `text`, if any. The recursion through `stays` ends, because the name gets shorter.
    fn unescaped(text: &str) -> Option<TableName> {
        let (namespace, qualifier) = text.strip_prefix(ESCAPED_PREFIX)?.split_once('.')?;
        let part = |part| String::from_utf8(unescape(part)?).ok();
        let name = TableName::new(&part(namespace)?, &part(qualifier)?).ok()?;
        (text.len() <= NAME_BYTES_MAX && name.escaped() == text && !name.stays()).then_some(name)
    }
}

impl Display for TableName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.namespace == DEFAULT_NAMESPACE {
            f.pad(&self.qualifier)
        } else {
            f.pad(&format!("{}:{}", self.namespace, self.qualifier))
        }
    }
}

impl FromStr for TableName {
    type Err = Exception;

    fn from_str(text: &str) -> Result<TableName> {
        let (namespace, qualifier) = text.split_once(':').unwrap_or((DEFAULT_NAMESPACE, text));
        TableName::new(namespace, qualifier)
    }
}

/// Fails unless HBase allows this name for a namespace.
pub(crate) fn check_namespace(name: &str) -> Result<()> {
    if name.is_empty() || name.len() > TABLE_NAME_BYTES_MAX || name == FORBIDDEN || !name.chars().all(is_word) {
        let shown = excerpt(name.as_bytes());
        return Err(Exception::invalid(format!("\"{shown}\" is not a valid namespace name")));
    }
    Ok(())
}

/// Whether this name of a Tidemark table stands for one that was too long.
pub(crate) fn is_hashed(name: &str) -> bool {
    let is_hash = |text: &str| text.len() == HASH_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.len() == NAME_BYTES_MAX
        && name.starts_with(HASHED_PREFIX)
        && name.rsplit_once('-').is_some_and(|(_, end)| is_hash(end))
}

/// The name of a family in Tidemark.
pub(crate) fn family_to_tidemark(name: &[u8]) -> Result<String> {
    let shown = || excerpt(name);
    if !is_legal_family(name) {
        return Err(Exception::invalid(format!(
            "\"{}\" is not a valid family name",
            shown()
        )));
    }
    if family_stays(name) {
        return Ok(String::from_utf8_lossy(name).into_owned());
    }
    let escaped = format!("{ESCAPED_PREFIX}{}", escape(name));
    if escaped.len() > NAME_BYTES_MAX {
        let feature = format!(
            "the family name \"{}\": escaped, it exceeds {NAME_BYTES_MAX} bytes",
            shown()
        );
        return Err(Exception::unsupported(feature));
    }
    Ok(escaped)
}

/// The name of a family in HBase.
pub(crate) fn family_from_tidemark(name: &str) -> Bytes {
    unescaped_family(name).unwrap_or_else(|| name.into()).into()
}

fn family_stays(name: &[u8]) -> bool {
    is_valid(name) && std::str::from_utf8(name).ok().and_then(unescaped_family).is_none()
}

/// The family name that is escaped as `text`, if any.
fn unescaped_family(text: &str) -> Option<Vec<u8>> {
    let escaped = text.strip_prefix(ESCAPED_PREFIX)?;
    let name = unescape(escaped)?;
    (is_legal_family(&name) && escape(&name) == escaped && !family_stays(&name)).then_some(name)
}

fn is_legal_family(name: &[u8]) -> bool {
    let is_forbidden = |byte: &u8| byte.is_ascii_control() || b":\\/".contains(byte);
    name.first().is_some_and(|first| *first != b'.') && !name.iter().any(is_forbidden)
}

/// Whether HBase allows the character anywhere in a table's name. Java tests UTF-16 units, so surrogate pairs fail.
fn is_word(c: char) -> bool {
    c == '_' || c.is_ascii_digit() || (c.is_alphabetic() && c.len_utf16() == 1)
}

/// Whether Tidemark allows the name.
fn is_valid(name: &[u8]) -> bool {
    std::str::from_utf8(name).is_ok_and(|name| tidemark_base::names::check_name("table", name).is_ok())
}

/// Writes each byte that Tidemark does not allow as `--` and two hex digits, and also a `-` that would precede a `-`.
fn escape(name: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.');
    let mut text = String::with_capacity(name.len());
    for (at, byte) in name.iter().enumerate() {
        if is_plain(byte) || (*byte == b'-' && name.get(at + 1).is_none_or(is_plain)) {
            text.push(char::from(*byte));
        } else {
            text += &format!("--{byte:02x}");
        }
    }
    text
}

fn unescape(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split("--");
    let mut name = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        name.push(u8::from_str_radix(digits, 16).ok()?);
        name.extend_from_slice(rest.as_bytes());
    }
    Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_names_that_need_it_are_escaped() {
        for (hbase, tidemark) in [
            ("readings", "readings"),
            ("_a.b--c", "_a.b--c"),
            ("hb.x", "hb.x"),
            ("hb.default.t", "hb.default.t"),
            ("iot:my-table.v1", "hb.iot.my-table.v1"),
            ("2024", "hb.default.2024"),
            ("t-é", "hb.default.t--2d--c3--a9"),
            ("hb.iot.t", "hb.default.hb.iot.t"),
            ("hb.hbase.state", "hb.default.hb.hbase.state"),
        ] {
            let name: TableName = hbase.parse().unwrap();
            assert_eq!(name.to_tidemark().unwrap(), tidemark);
            assert_eq!(TableName::from_tidemark(tidemark).unwrap().to_string(), hbase);
        }
        for (hbase, tidemark) in [("cf", "cf"), ("0", "hb.0"), ("a b", "hb.a--20b"), ("hb.0", "hb.hb.0")] {
            assert_eq!(family_to_tidemark(hbase.as_bytes()).unwrap(), tidemark);
            assert_eq!(family_from_tidemark(tidemark), hbase);
        }
    }

    #[test]
    fn illegal_and_system_names_are_refused() {
        for name in [
            "",
            "a:",
            ".a",
            "-a",
            "a b",
            "a,b",
            "a.b:c",
            "a:b:c",
            "zookeeper",
            &"a".repeat(256),
        ] {
            assert!(name.parse::<TableName>().is_err(), "{name}");
        }
        let state: TableName = "hbase:state".parse().unwrap();
        assert_eq!(state.to_tidemark().unwrap_err().class, Class::TableNotFound);
        assert_eq!(TableName::from_tidemark("hb.hbase.state"), None);
        assert_eq!(TableName::from_tidemark("zookeeper"), None);
        for name in ["", ".a", "a:b", "a\n", &"a".repeat(65), &"0".repeat(62)] {
            assert!(family_to_tidemark(name.as_bytes()).is_err(), "{name}");
        }
    }

    /// Tables are found by these names, so the hash must never change.
    #[test]
    fn a_long_name_is_hashed() {
        let hashed = |name: &str| name.parse::<TableName>().unwrap().to_tidemark().unwrap();
        assert_eq!(hashed(&"a".repeat(64)), "a".repeat(64));
        let long = hashed(&"a".repeat(65));
        assert_eq!(long, format!("hb-{}-0dc78c94087c01d94210684e", "a".repeat(36)));
        assert_ne!(long, hashed(&"a".repeat(66)));
        assert_ne!(hashed(&long), long);
        assert_eq!(TableName::from_tidemark(&long), None);
    }

    proptest! {
        #[test]
        fn hbase_names_survive_the_round_trip(text in "(ns:|é:)?(hb\\.|hb-|default\\.|ns\\.|--|2d|[a0_.é-]){1,24}") {
            if let Ok(name) = text.parse::<TableName>() {
                let stored = name.to_tidemark().unwrap();
                prop_assert!(is_valid(stored.as_bytes()), "{}", stored);
                prop_assert_eq!(TableName::from_tidemark(&stored), (!is_hashed(&stored)).then_some(name));
            }
            if let Ok(stored) = family_to_tidemark(text.as_bytes()) {
                prop_assert!(is_valid(stored.as_bytes()), "{}", stored);
                prop_assert_eq!(family_from_tidemark(&stored), text);
            }
        }

        #[test]
        fn tidemark_names_survive_the_round_trip(stored in "(hb\\.|a)(hb\\.|default\\.|ns\\.|--|2d|20|[a0_.-]){0,7}") {
            prop_assert_eq!(&TableName::from_tidemark(&stored).unwrap().to_tidemark().unwrap(), &stored);
            prop_assert_eq!(family_to_tidemark(&family_from_tidemark(&stored)).unwrap(), stored);
        }
    }
}
