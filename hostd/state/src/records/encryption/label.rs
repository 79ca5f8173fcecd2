//! The stored form of a wrapped key: `lqx1.CLUSTER_KEY_ID.WRAPPED_KEY`, in hexadecimal.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const PREFIX: &str = "lqx1.";
const ID_DIGITS: usize = 16;
/// An XTS key of 64 bytes, and the 8 bytes that RFC 3394 adds.
const WRAPPED_DIGITS: usize = 2 * 72;

/// A data key, wrapped by a cluster key. It is not secret, and is a valid LVM tag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(try_from = "String")]
pub struct KeyLabel(String);

/// The text is not a key label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the key label is damaged, or was written by a later version")]
pub struct InvalidLabel;

impl KeyLabel {
    /// The label of these hexadecimal parts.
    pub fn new(cluster_key: &str, wrapped: &str) -> Result<Self, InvalidLabel> {
        format!("{PREFIX}{cluster_key}.{wrapped}").parse()
    }

    /// The ID of the cluster key.
    pub fn cluster_key(&self) -> &str {
        &self.0[PREFIX.len()..PREFIX.len() + ID_DIGITS]
    }

    /// The wrapped key, in hexadecimal.
    pub fn wrapped(&self) -> &str {
        &self.0[self.0.len() - WRAPPED_DIGITS..]
    }
}

impl FromStr for KeyLabel {
    type Err = InvalidLabel;

    fn from_str(text: &str) -> Result<Self, InvalidLabel> {
        let text = text.trim();
        let is_hex = |part: &str, digits: usize| {
            part.len() == digits
                && part
                    .bytes()
                    .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };
        match text.strip_prefix(PREFIX).and_then(|it| it.split_once('.')) {
            Some((id, key)) if is_hex(id, ID_DIGITS) && is_hex(key, WRAPPED_DIGITS) => {
                Ok(Self(text.to_owned()))
            }
            _ => Err(InvalidLabel),
        }
    }
}

impl TryFrom<String> for KeyLabel {
    type Error = InvalidLabel;

    fn try_from(text: String) -> Result<Self, InvalidLabel> {
        text.parse()
    }
}

impl fmt::Display for KeyLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
