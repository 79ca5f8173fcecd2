//! A backup of what the cluster agreed on: a file that brings it up on a new host, for who knows its passphrase.
//!
//! ```text
//! limiquantix-backup 1 <how many bytes follow> <their SHA-256, hexadecimal>\n
//! {"salt":"<hexadecimal>","cost":{"memory_kib":19456,"passes":2}}\n
//! <AES-256-GCM of the content, and its tag>
//! ```
//! The second line is how Argon2id makes a key of the passphrase, and is authenticated with the content: the API's authority as a line of JSON,
//! then the state as in `hostd_state::apply::snapshot`. Length and SHA-256 are there to tell damage from a wrong passphrase; they prove nothing.

use api::joining::Authority;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use hostd_state::State;
use hostd_state::apply::snapshot;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::auth::token::{hex, random};
use crate::auth::{HashCost, Passwords, byte_order_mark, long_enough};
use crate::errors::internal;

/// The format that is written.
const FORMAT: u32 = 1;
const MAGIC: &str = "limiquantix-backup";
/// 16 random bytes, hexadecimal.
const SALT_LEN: usize = 32;

/// What is in a backup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// What certifies the API: clients have pinned it.
    pub authority: Authority,
    /// What the cluster had agreed on.
    pub state: State,
}

/// Why a file is of no use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenBackupError {
    /// Something else.
    #[error("this file is not a cluster backup")]
    NotABackup,
    /// Written by a later version.
    #[error("backup format {0} is newer than this version supports ({FORMAT})")]
    TooNew(u32),
    /// Its end is missing.
    #[error("the backup is incomplete: found {have} of {wanted} bytes")]
    CutShort {
        /// How many should be there.
        wanted: u64,
        /// How many are.
        have: u64,
    },
    /// Not what was written.
    #[error("the backup is damaged: checksum mismatch")]
    Damaged,
    /// It is whole, and does not open.
    #[error("incorrect backup passphrase")]
    Passphrase,
    /// It opens, and what is in it does not parse.
    #[error("could not parse the backup: {0}")]
    Content(String),
}

impl From<OpenBackupError> for ApiError {
    fn from(error: OpenBackupError) -> Self {
        let (code, hint) = match error {
            OpenBackupError::NotABackup => (
                ErrorCode::BadRequest,
                "choose a file created by `lqx cluster backup`",
            ),
            OpenBackupError::CutShort { .. } | OpenBackupError::Damaged => (
                ErrorCode::ChecksumMismatch,
                "copy the file again, or use another backup",
            ),
            OpenBackupError::Passphrase => (
                ErrorCode::Invalid,
                "enter the passphrase that was set when the backup was created",
            ),
            OpenBackupError::TooNew(_) | OpenBackupError::Content(_) => (
                ErrorCode::Invalid,
                "install the version that created the backup, or a later one",
            ),
        };
        ApiError::new(code, error.to_string(), hint)
    }
}

/// How a key is made of the passphrase.
#[derive(Debug, Serialize, Deserialize)]
struct Lock {
    salt: String,
    cost: HashCost,
}

impl Backup {
    /// As a file that only this passphrase opens.
    ///
    /// # Errors
    /// The passphrase is too short, or this host has no memory or random numbers.
    pub async fn seal(
        &self,
        passwords: &Passwords,
        passphrase: Secret,
    ) -> Result<Vec<u8>, ApiError> {
        let passphrase = byte_order_mark::strip(&passphrase);
        long_enough("passphrase", &passphrase)?;
        self.seal_verbatim(passwords, passphrase).await
    }

    async fn seal_verbatim(
        &self,
        passwords: &Passwords,
        passphrase: Secret,
    ) -> Result<Vec<u8>, ApiError> {
        let failed = |error: &dyn std::fmt::Display| internal("could not create the backup", error);
        let lock = Lock {
            salt: hex(&random::<16>().map_err(|error| failed(&error))?),
            cost: passwords.cost(),
        };
        let key = passwords.key(passphrase, lock.salt.clone(), lock.cost);
        let key = cipher(&key.await?).ok_or_else(|| failed(&"no key"))?;
        let mut content = serde_json::to_vec(&self.authority).map_err(|error| failed(&error))?;
        content.push(b'\n');
        content.extend(snapshot::encode(&self.state).map_err(|error| failed(&error))?);
        let mut rest = serde_json::to_vec(&lock).map_err(|error| failed(&error))?;
        rest.push(b'\n');
        key.seal_in_place_append_tag(only(), Aad::from(&rest), &mut content)
            .map_err(|error| failed(&error))?;
        rest.extend(content);
        let sum = hex(&Sha256::digest(&rest));
        let mut file = format!("{MAGIC} {FORMAT} {} {sum}\n", rest.len()).into_bytes();
        file.extend(rest);
        Ok(file)
    }

    /// What such a file holds.
    ///
    /// # Errors
    /// An [`OpenBackupError`], as the API tells it.
    pub async fn open(
        passwords: &Passwords,
        passphrase: Secret,
        file: &[u8],
    ) -> Result<Self, ApiError> {
        let (lock, line, sealed) = whole(file)?;
        for spelling in byte_order_mark::spellings(&passphrase) {
            let key = passwords.key(spelling, lock.salt.clone(), lock.cost);
            let key = cipher(&key.await?).ok_or(OpenBackupError::Passphrase)?;
            let mut content = sealed.to_vec();
            if let Ok(content) = key.open_in_place(only(), Aad::from(line), &mut content) {
                return Self::decode(content);
            }
        }
        Err(OpenBackupError::Passphrase.into())
    }

    fn decode(content: &[u8]) -> Result<Self, ApiError> {
        let (authority, state) = split(content).ok_or(OpenBackupError::NotABackup)?;
        let misread = |error: &dyn std::fmt::Display| OpenBackupError::Content(error.to_string());
        Ok(Self {
            authority: api::json::from_slice(authority).map_err(|error| misread(&error))?,
            state: snapshot::decode(state).map_err(|error| misread(&error))?,
        })
    }
}

/// A key seals one backup and nothing else, so there is one number to be used once.
fn only() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn cipher(key: &[u8; 32]) -> Option<LessSafeKey> {
    UnboundKey::new(&AES_256_GCM, key)
        .ok()
        .map(LessSafeKey::new)
}

/// A file of which every byte is there: how its key is made, the line that says so, and what is sealed.
fn whole(file: &[u8]) -> Result<(Lock, &[u8], &[u8]), OpenBackupError> {
    let (head, rest) = split(file).ok_or(OpenBackupError::NotABackup)?;
    let head = std::str::from_utf8(head).map_err(|_| OpenBackupError::NotABackup)?;
    let words: Vec<&str> = head.split(' ').collect();
    let [MAGIC, format, ref more @ ..] = words[..] else {
        return Err(OpenBackupError::NotABackup);
    };
    let format = format.parse().map_err(|_| OpenBackupError::NotABackup)?;
    if format > FORMAT {
        return Err(OpenBackupError::TooNew(format));
    }
    let [length, sum] = more else {
        return Err(OpenBackupError::NotABackup);
    };
    let wanted = length.parse().map_err(|_| OpenBackupError::Damaged)?;
    let have = rest.len() as u64;
    if have < wanted {
        return Err(OpenBackupError::CutShort { wanted, have });
    }
    if have > wanted || hex(&Sha256::digest(rest)) != *sum {
        return Err(OpenBackupError::Damaged);
    }
    let (line, sealed) = split(rest).ok_or(OpenBackupError::Damaged)?;
    let lock: Lock = api::json::from_slice(line).map_err(|_| OpenBackupError::Damaged)?;
    if !lock.cost.is_bearable() || lock.salt.len() != SALT_LEN {
        return Err(OpenBackupError::Damaged);
    }
    // Its end belongs to it.
    let line = rest.get(..=line.len()).unwrap_or(line);
    Ok((lock, line, sealed))
}

/// The first line, and what is behind it.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = bytes.iter().position(|byte| *byte == b'\n')?;
    let (line, rest) = bytes.split_at(end);
    Some((line, rest.get(1..)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tls::{HostNames, TlsIdentity};

    fn secret(text: &str) -> Secret {
        Secret(text.to_owned())
    }

    #[tokio::test]
    async fn a_backup_opens_with_its_passphrase_and_says_what_else_is_wrong() {
        let passwords = Passwords::new(HashCost::CHEAPEST);
        let tls = TlsIdentity::ephemeral(&HostNames::default()).unwrap();
        let mut state = State::default();
        state.skip(4711);
        let backup = Backup {
            authority: tls.authority_pem(),
            state,
        };
        let short = backup.seal(&passwords, secret("too short")).await;
        assert_eq!(short.unwrap_err().code, ErrorCode::Invalid);
        let phrase = secret("correct horse battery");
        let file = backup.seal(&passwords, phrase.clone()).await.unwrap();
        let again = backup.seal(&passwords, phrase.clone()).await.unwrap();
        assert_ne!(file, again, "each has a key of its own");
        let open = async |file: &[u8], phrase: &Secret| {
            Backup::open(&passwords, phrase.clone(), file).await
        };
        assert_eq!(open(&file, &phrase).await.unwrap(), backup);
        let text = String::from_utf8_lossy(&file);
        assert!(!text.contains("PRIVATE KEY") && !text.contains("revision"));

        let refused = async |file: &[u8], phrase: &Secret| {
            let error = open(file, phrase).await.unwrap_err();
            (error.code, error.message)
        };
        let wrong = secret("correct horse batterie");
        let (code, message) = refused(&file, &wrong).await;
        assert_eq!(
            (code, message),
            (ErrorCode::Invalid, OpenBackupError::Passphrase.to_string())
        );
        let cut = &file[..file.len() - 1];
        let (code, message) = refused(cut, &phrase).await;
        assert_eq!(code, ErrorCode::ChecksumMismatch);
        assert!(message.contains("incomplete"), "{message}");
        for at in [file.len() / 3, file.len() - 1] {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            let (code, _) = refused(&damaged, &phrase).await;
            assert_eq!(code, ErrorCode::ChecksumMismatch, "{at}");
        }
        let newer = String::from_utf8_lossy(&file[..30]).replacen(" 1 ", " 2 ", 1);
        assert!(
            refused(format!("{newer}\n").as_bytes(), &phrase)
                .await
                .1
                .contains("newer")
        );
        for other in [
            &b""[..],
            b"\n",
            b"PK\x03\x04\nsomething",
            b"limiquantix-backup\n",
        ] {
            assert_eq!(refused(other, &phrase).await.0, ErrorCode::BadRequest);
        }
    }

    #[tokio::test]
    async fn a_byte_order_mark_is_not_part_of_the_key_and_older_files_with_one_open() {
        let passwords = Passwords::new(HashCost::CHEAPEST);
        let tls = TlsIdentity::ephemeral(&HostNames::default()).unwrap();
        let backup = Backup {
            authority: tls.authority_pem(),
            state: State::default(),
        };
        let (typed, marked) = (secret("correct horse"), secret("\u{feff}correct horse"));
        let old = backup.seal_verbatim(&passwords, marked.clone()).await;
        let new = backup.seal(&passwords, marked.clone()).await.unwrap();
        for file in [&old.unwrap(), &new] {
            for given in [&typed, &marked] {
                let opened = Backup::open(&passwords, given.clone(), file).await;
                assert_eq!(opened.unwrap(), backup);
            }
        }
        let (lock, line, sealed) = whole(&new).unwrap();
        let key = passwords.key(typed, lock.salt, lock.cost).await.unwrap();
        let (key, mut content) = (cipher(&key).unwrap(), sealed.to_vec());
        assert!((key.open_in_place(only(), Aad::from(line), &mut content)).is_ok());
    }

    #[tokio::test]
    async fn a_file_does_not_choose_how_much_memory_its_key_takes() {
        let passwords = Passwords::new(HashCost::CHEAPEST);
        let lock = br#"{"salt":"00000000000000000000000000000000","cost":{"memory_kib":4294967295,"passes":1}}"#;
        let rest = [&lock[..], b"\nsealed"].concat();
        let sum = hex(&Sha256::digest(&rest));
        let head = format!("{MAGIC} {FORMAT} {} {sum}\n", rest.len());
        let file = [head.as_bytes(), &rest].concat();
        let refused = Backup::open(&passwords, secret("correct horse"), &file).await;
        assert_eq!(refused.unwrap_err().code, ErrorCode::ChecksumMismatch);
    }
}
