//! [`AutoSize`]: a size setting that the server derives unless it is given.

use bytesize::ByteSize;
use serde::de::{self, Deserializer, Unexpected, Visitor};
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;

/// A size, or `None` for `auto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AutoSize(pub Option<ByteSize>);

impl AutoSize {
    /// The server derives the size.
    pub const AUTO: AutoSize = AutoSize(None);

    pub(crate) fn bytes(self) -> Option<u64> {
        self.0.map(|size| size.as_u64())
    }
}

impl Serialize for AutoSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(size) => size.serialize(serializer),
            None => serializer.serialize_str("auto"),
        }
    }
}

impl<'de> Deserialize<'de> for AutoSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<AutoSize, D::Error> {
        deserializer.deserialize_any(SizeVisitor)
    }
}

struct SizeVisitor;

impl Visitor<'_> for SizeVisitor {
    type Value = AutoSize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"auto\" or a size such as \"4GiB\"")
    }

    fn visit_u64<E: de::Error>(self, bytes: u64) -> Result<AutoSize, E> {
        Ok(AutoSize(Some(ByteSize(bytes))))
    }

    fn visit_i64<E: de::Error>(self, bytes: i64) -> Result<AutoSize, E> {
        let invalid = || E::invalid_value(Unexpected::Signed(bytes), &SizeVisitor);
        self.visit_u64(u64::try_from(bytes).map_err(|_| invalid())?)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<AutoSize, E> {
        match (text, text.parse()) {
            ("auto", _) => Ok(AutoSize::AUTO),
            (_, Ok(size)) => Ok(AutoSize(Some(size))),
            (_, Err(_)) => Err(E::invalid_value(Unexpected::Str(text), &self)),
        }
    }
}
