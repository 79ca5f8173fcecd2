//! The cluster keys in this host's memory, and AES key wrap (RFC 3394) of data keys.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};

use api::FaultCode;
use aws_lc_rs::key_wrap::{AES_256, AesKek, KeyWrap};
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_state::{Fault, State};
use hostd_sys::fault;
use sha2::{Digest, Sha256};
use vmm::crypt::Key;
use zeroize::Zeroizing;

use crate::locked;

/// A key that wraps data keys.
#[derive(Clone)]
pub struct ClusterKey(Arc<Zeroizing<[u8; 32]>>);

impl ClusterKey {
    /// The key with these bytes.
    pub fn new(bytes: &[u8; 32]) -> Self {
        Self(Arc::new(Zeroizing::new(*bytes)))
    }

    /// The secret.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }

    /// The first 16 hexadecimal digits of the key's SHA-256.
    pub fn id(&self) -> String {
        hex::encode(&Sha256::digest(self.expose())[..8])
    }

    /// Wraps a data key. The same keys always give the same label.
    pub fn wrap(&self, key: &Key) -> KeyLabel {
        let mut output = [0; Key::BYTES + 8];
        let wrapped = self.cipher().wrap(key.expose(), &mut output);
        let wrapped = hex::encode(wrapped.expect("the lengths are valid"));
        KeyLabel::new(&self.id(), &wrapped).expect("the lengths are valid")
    }

    fn open(&self, label: &KeyLabel) -> Option<Key> {
        let wrapped = hex::decode(label.wrapped()).ok()?;
        let mut output = Zeroizing::new([0; Key::BYTES]);
        Key::from_bytes(KeyWrap::unwrap(self.cipher(), &wrapped, &mut output[..]).ok()?).ok()
    }

    fn cipher(&self) -> AesKek {
        AesKek::new(&AES_256, self.expose()).expect("the key has 256 bits")
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClusterKey").field(&self.id()).finish()
    }
}

/// The cluster keys of this host. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Keyring(Arc<Mutex<BTreeMap<String, ClusterKey>>>);

impl Keyring {
    /// Adds a key.
    pub fn insert(&self, key: ClusterKey) {
        locked(&self.0).insert(key.id(), key);
    }

    /// The key with this ID.
    pub fn get(&self, id: &str) -> Option<ClusterKey> {
        locked(&self.0).get(id).cloned()
    }

    /// The data key of an object, or `None` if the object is not encrypted.
    pub fn key_of(&self, state: &State, owner: KeyOwner) -> Result<Option<Key>, Fault> {
        label_of(state, owner)?.map(|it| self.open(&it)).transpose()
    }

    /// Unwraps a data key.
    pub fn open(&self, label: &KeyLabel) -> Result<Key, Fault> {
        let id = label.cluster_key();
        let missing = || unavailable(&format!("this host does not have cluster key {id}"));
        self.get(id)
            .ok_or_else(missing)?
            .open(label)
            .ok_or_else(|| {
                let cause = format!("cluster key {id} does not open the wrapped key");
                fault(
                    FaultCode::WrongKey,
                    cause,
                    "restore the key label or the volume from a backup",
                )
            })
    }
}

/// The wrapped key of an object, or `None` if the object is not encrypted.
pub(crate) fn label_of(state: &State, owner: KeyOwner) -> Result<Option<KeyLabel>, Fault> {
    let Some(key) = state.data_key(owner) else {
        return Ok(None);
    };
    match state.key_label(key) {
        Some(label) => Ok(Some(label.clone())),
        None => Err(unavailable("no host has generated the encryption key yet")),
    }
}

fn unavailable(cause: &str) -> Fault {
    let next = "the host retries; check the key server, or import the exported cluster keys";
    fault(FaultCode::KeyUnavailable, cause, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_matches_openssl_and_opens_only_with_its_cluster_key() {
        let key = Key::from_bytes(&Vec::from_iter(0..64_u8)).unwrap();
        let (right, other) = (ClusterKey::new(&[1; 32]), ClusterKey::new(&[2; 32]));
        let (label, keyring) = (right.wrap(&key), Keyring::default());
        assert!(
            label
                .to_string()
                .starts_with("lqx1.72cd6e8422c407fb.ab7d8b43869831e7")
        );

        let mislabelled = KeyLabel::new(&other.id(), label.wrapped()).unwrap();
        keyring.insert(other);
        assert_eq!(
            keyring.open(&label).unwrap_err().code,
            FaultCode::KeyUnavailable
        );
        assert_eq!(
            keyring.open(&mislabelled).unwrap_err().code,
            FaultCode::WrongKey
        );
        keyring.insert(right);
        assert_eq!(keyring.open(&label).unwrap(), key);
    }
}
