//! Serializes a `Key` or an `Option<Key>` in the clear, with `#[serde(with = "...")]`.
//!
//! This is only for messages to a child process, which must never reach a file or a log.

use std::fmt;

use serde::{Deserializer, Serializer, de, ser};

use super::Key;
use super::key::Secret;

/// Writes the key as hexadecimal digits.
pub fn serialize<K, S>(key: &K, serializer: S) -> Result<S::Ok, S::Error>
where
    K: Clone + Into<Option<Key>>,
    S: Serializer,
{
    let key: Option<Key> = key.clone().into();
    let Some(key) = key else {
        return serializer.serialize_none();
    };
    let mut digits = Secret::<{ 2 * Key::BYTES }>::zeroed();
    let encoded = hex::encode_to_slice(key.expose(), &mut digits.0[..]);
    match (encoded, std::str::from_utf8(&digits.0[..])) {
        (Ok(()), Ok(text)) => serializer.serialize_str(text),
        _ => Err(ser::Error::custom("could not encode an encryption key")),
    }
}

/// Reads a key. An optional field must be omitted instead of null. Errors do not quote the digits.
pub fn deserialize<'de, K: From<Key>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<K, D::Error> {
    deserializer.deserialize_str(Digits).map(K::from)
}

struct Digits;

impl de::Visitor<'_> for Digits {
    type Value = Key;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an encryption key")
    }

    fn visit_str<E: de::Error>(self, digits: &str) -> Result<Key, E> {
        let mut secret = Secret::<{ Key::BYTES }>::zeroed();
        hex::decode_to_slice(digits, &mut secret.0[..])
            .map_err(|_| E::custom("an encryption key must have 128 hexadecimal digits"))?;
        Key::from_bytes(&secret.0[..]).map_err(E::custom)
    }
}
