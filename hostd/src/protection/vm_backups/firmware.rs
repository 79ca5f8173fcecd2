//! Encodes the UEFI variables and TPM state of a restore for its log entry.
//!
//! A TPM's state contains the guest's keys, and witnesses store the log. The files of an encrypted
//! VM are therefore wrapped with a cluster key (RFC 5649).

use std::io::{self, Read};

use api::FaultCode;
use api::users::Secret;
use aws_lc_rs::key_wrap::{AES_256, AesKek, KeyWrapPadded};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use hostd_state::Fault;
use hostd_state::records::backups::PackedFirmware;
use hostd_sys::fault;

use super::manifest::SMALL_FILE_LEN_MAX;
use crate::storage::keyring::{ClusterKey, Keyring};
use crate::storage::point_in_time::FirmwareState;

/// The integrity check and the longest padding of RFC 5649.
const WRAP_OVERHEAD: usize = 8 + 7;

pub(super) fn pack(
    files: &FirmwareState,
    secure_boot: bool,
    key: Option<&ClusterKey>,
) -> io::Result<PackedFirmware> {
    let file = |bytes: Option<&[u8]>| bytes.map(|it| encode(it, key)).transpose();
    Ok(PackedFirmware {
        secure_boot,
        uefi_variables: file(files.uefi_variables.as_deref())?,
        tpm_state: file(files.tpm_state.as_deref())?,
        cluster_key: key.map(ClusterKey::id),
    })
}

pub(super) fn unpack(packed: &PackedFirmware, keyring: &Keyring) -> Result<FirmwareState, Fault> {
    let id = packed.cluster_key.as_deref();
    let key = id.map(|id| cluster_key(keyring, id)).transpose()?;
    let file = |text: Option<&Secret>| {
        let bytes = text.map(|it| decode(it, key.as_ref())).transpose();
        bytes.map_err(|error| {
            let cause = format!("could not decode the firmware state: {error}");
            fault(FaultCode::Internal, cause, "report this as a bug")
        })
    };
    Ok(FirmwareState {
        uefi_variables: file(packed.uefi_variables.as_ref())?,
        tpm_state: file(packed.tpm_state.as_ref())?,
    })
}

pub(super) fn cluster_key(keyring: &Keyring, id: &str) -> Result<ClusterKey, Fault> {
    (keyring.get(id)).ok_or_else(|| no_key(&format!("this host does not have cluster key {id}")))
}

pub(super) fn no_key(cause: &str) -> Fault {
    let next = "check the key server or import the key file, then repeat the request";
    fault(FaultCode::KeyUnavailable, cause, next)
}

fn encode(bytes: &[u8], key: Option<&ClusterKey>) -> io::Result<Secret> {
    let mut packed = Vec::new();
    DeflateEncoder::new(bytes, Compression::fast()).read_to_end(&mut packed)?;
    if let Some(key) = key {
        let mut output = vec![0; packed.len() + WRAP_OVERHEAD];
        let wrapped = cipher(key)?.wrap_with_padding(&packed, &mut output);
        packed = wrapped.map_err(io::Error::other)?.to_vec();
    }
    Ok(Secret(STANDARD.encode(packed)))
}

fn decode(text: &Secret, key: Option<&ClusterKey>) -> io::Result<Vec<u8>> {
    let mut packed = STANDARD.decode(&text.0).map_err(io::Error::other)?;
    if let Some(key) = key {
        let mut output = vec![0; packed.len()];
        let plain = cipher(key)?.unwrap_with_padding(&packed, &mut output);
        packed = plain.map_err(io::Error::other)?.to_vec();
    }
    let mut bytes = Vec::new();
    DeflateDecoder::new(&packed[..])
        .take(SMALL_FILE_LEN_MAX)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn cipher(key: &ClusterKey) -> io::Result<AesKek> {
    AesKek::new(&AES_256, key.expose()).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_files_are_readable_only_with_their_cluster_key() {
        let (key, keyring) = (ClusterKey::new(&[1; 32]), Keyring::default());
        let files = FirmwareState {
            uefi_variables: Some(Vec::new()),
            tpm_state: Some(b"endorsement seed".repeat(99)),
        };
        let packed = pack(&files, true, Some(&key)).unwrap();
        assert_ne!(
            decode(packed.tpm_state.as_ref().unwrap(), None).ok(),
            files.tpm_state
        );
        assert!(unpack(&packed, &keyring).is_err_and(|it| it.code == FaultCode::KeyUnavailable));

        keyring.insert(key);
        let unpacked = unpack(&packed, &keyring).unwrap();
        assert_eq!(unpacked.uefi_variables, files.uefi_variables);
        assert_eq!(unpacked.tpm_state, files.tpm_state);
    }
}
