//! The JSON of restic's key files. `crypto` derives and uses the keys.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The parameters that derive a key from the passphrase, and the master key sealed with that key.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyFile {
    pub(crate) kdf: String,
    #[serde(rename = "N")]
    pub(crate) n: u32,
    pub(crate) r: u32,
    pub(crate) p: u32,
    pub(crate) data: Base64,
    pub(crate) salt: Base64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct MasterKey {
    pub(crate) mac: MacKey,
    pub(crate) encrypt: Base64,
}

/// The two halves of a Poly1305-AES key.
#[derive(Serialize, Deserialize)]
pub(crate) struct MacKey {
    pub(crate) k: Base64,
    pub(crate) r: Base64,
}

pub(crate) struct Base64(pub(crate) Vec<u8>);

impl Serialize for Base64 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Base64 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(Self).map_err(de::Error::custom)
    }
}
