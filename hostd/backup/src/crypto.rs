//! Content hashes, authenticated encryption (AES-256-CTR with Poly1305-AES) and key files.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};

use aes256ctr_poly1305aes::aead::AeadInPlace;
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key, Nonce, Tag};
use aws_lc_rs::digest::{SHA256, digest};

use crate::id::Id;
use crate::key_file::{Base64, KeyFile, MacKey, MasterKey};
use crate::workers::locked;
use crate::{CHUNK_BYTES, Error, Result};

const NONCE_BYTES: usize = 16;
/// The nonce and the tag.
pub(crate) const OVERHEAD_BYTES: usize = 32;
const DERIVED_MAX: usize = 16;

/// Recent results of scrypt, by the hash of all its inputs. Each job opens its repository again.
static DERIVED: Mutex<BTreeMap<[u8; 32], [u8; 64]>> = Mutex::new(BTreeMap::new());

pub(crate) fn sha256(data: &[u8]) -> [u8; 32] {
    let hash = digest(&SHA256, data);
    hash.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

pub(crate) fn hash(data: &[u8]) -> Id {
    Id::new(sha256(data))
}

/// The ID of a whole chunk of zeros.
pub(crate) fn zero_chunk() -> Id {
    static ID: LazyLock<Id> = LazyLock::new(|| hash(&vec![0; CHUNK_BYTES as usize]));
    *ID
}

pub(crate) fn is_zero(data: &[u8]) -> bool {
    // Comparing the data with itself, shifted by one byte, runs at the speed of memcmp.
    data.split_first()
        .is_none_or(|(first, rest)| *first == 0 && *rest == data[..rest.len()])
}

pub(crate) fn random(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    aws_lc_rs::rand::fill(&mut bytes).expect("the kernel provides random numbers");
    bytes
}

pub(crate) struct Cipher(Aes256CtrPoly1305Aes);

impl Cipher {
    /// Generates a master key, and the key file that protects it with the passphrase.
    pub(crate) fn generate(passphrase: &str) -> Result<(Self, KeyFile)> {
        let master = MasterKey {
            mac: MacKey {
                k: Base64(random(16)),
                r: Base64(random(16)),
            },
            encrypt: Base64(random(32)),
        };
        // 32 MiB, a quarter of rustic's default, in three passes.
        let mut file = KeyFile {
            kdf: "scrypt".into(),
            n: 1 << 15,
            r: 8,
            p: 3,
            data: Base64(Vec::new()),
            salt: Base64(random(64)),
        };
        let json = serde_json::to_vec(&master).expect("a key is serializable");
        file.data.0 = Self::derive(&file, passphrase)?.seal(&json);
        let cipher = Self::new(&master.encrypt.0, &master.mac.k.0, &master.mac.r.0)?;
        Ok((cipher, file))
    }

    /// Returns the master key, or `None` if the passphrase is wrong.
    pub(crate) fn unlock(file: &KeyFile, passphrase: &str) -> Result<Option<Self>> {
        let Some(json) = Self::derive(file, passphrase)?.open(file.data.0.clone()) else {
            return Ok(None);
        };
        let master: MasterKey = serde_json::from_slice(&json).map_err(|_| invalid_key())?;
        Self::new(&master.encrypt.0, &master.mac.k.0, &master.mac.r.0).map(Some)
    }

    fn derive(file: &KeyFile, passphrase: &str) -> Result<Self> {
        // Key files are not authenticated. These limits allow 128 MiB and about half a minute.
        let blocks = u64::from(file.n) * u64::from(file.r);
        let is_affordable = blocks <= 1 << 20
            && (1..=32).contains(&file.r)
            && (1..=256).contains(&file.p)
            && blocks * u64::from(file.p) <= 1 << 24;
        if file.kdf != "scrypt" || file.n < 2 || !file.n.is_power_of_two() || !is_affordable {
            let reason = "a key file has unknown or too expensive key derivation parameters";
            return Err(Error::Unsupported(reason.into()));
        }
        let cost = scrypt::Params::new(file.n.ilog2() as u8, file.r, file.p);
        let (cost, mut key) = (cost.map_err(|_| invalid_key())?, [0; 64]);
        let inputs = (file.n, file.r, file.p, &file.salt, passphrase);
        let inputs = sha256(&serde_json::to_vec(&inputs).expect("a key file is serializable"));
        let known = locked(&DERIVED).get(&inputs).copied();
        if let Some(known) = known {
            key = known;
        } else {
            scrypt::scrypt(passphrase.as_bytes(), &file.salt.0, &cost, &mut key)
                .map_err(|_| invalid_key())?;
            let mut derived = locked(&DERIVED);
            if derived.len() >= DERIVED_MAX {
                derived.clear();
            }
            derived.insert(inputs, key);
        }
        Self::new(&key[..32], &key[32..48], &key[48..])
    }

    fn new(encrypt: &[u8], k: &[u8], r: &[u8]) -> Result<Self> {
        if (encrypt.len(), k.len(), r.len()) != (32, 16, 16) {
            return Err(invalid_key());
        }
        let key = [encrypt, k, r].concat();
        Ok(Self(Aes256CtrPoly1305Aes::new(Key::from_slice(&key))))
    }

    pub(crate) fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let mut nonce = random(NONCE_BYTES);
        // The cipher crate counts in 64 bits and restic in 128. Without a carry, both agree.
        nonce[8] &= 0x7f;
        let mut sealed = Vec::with_capacity(plain.len() + OVERHEAD_BYTES);
        sealed.extend_from_slice(&nonce);
        sealed.extend_from_slice(plain);
        let (nonce, body) = (Nonce::from_slice(&nonce), &mut sealed[NONCE_BYTES..]);
        let tag = self.0.encrypt_in_place_detached(nonce, &[], body);
        sealed.extend_from_slice(&tag.expect("blobs are far below the cipher's length limit"));
        sealed
    }

    /// Returns `None` if the data is not authentic.
    pub(crate) fn open(&self, mut sealed: Vec<u8>) -> Option<Vec<u8>> {
        let length = sealed.len().checked_sub(OVERHEAD_BYTES)?;
        let (nonce, rest) = sealed.split_at_mut(NONCE_BYTES);
        let (body, tag) = rest.split_at_mut(length);
        let (nonce, tag) = (Nonce::from_slice(nonce), Tag::from_slice(tag));
        self.0
            .decrypt_in_place_detached(nonce, &[], body, tag)
            .ok()?;
        sealed.copy_within(NONCE_BYTES..NONCE_BYTES + length, 0);
        sealed.truncate(length);
        Some(sealed)
    }
}

fn invalid_key() -> Error {
    Error::Damaged("a key file is invalid".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_key_is_reused_only_for_the_same_inputs() {
        let opens =
            |file: &KeyFile, passphrase| Cipher::unlock(file, passphrase).unwrap().is_some();
        let (_, mut file) = Cipher::generate("right").unwrap();
        assert!(opens(&file, "right") && !opens(&file, "wrong"));
        file.p -= 1;
        assert!(!opens(&file, "right"));
        file.p += 1;
        file.salt.0[0] ^= 1;
        assert!(!opens(&file, "right"));
    }
}
