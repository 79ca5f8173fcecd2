//! Encrypts and decrypts swtpm's state file, which swtpm cannot convert itself.
//!
//! ```text
//! file  = 2: u8, 1: u8, header length: u16, flags: u16, file length: u32, field*   (big-endian)
//! field = tag: u16, length: u32, bytes
//! ```
//! With `--key mode=aes-256-cbc`, swtpm pads the data to 32 bytes, uses the first half of a 32-byte
//! IV, and authenticates the ciphertext and the IV with HMAC-SHA256 under the same key.

use aws_lc_rs::cipher::{
    AES_256, DecryptingKey, DecryptionContext, EncryptingKey, EncryptionContext, UnboundCipherKey,
};
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::{hkdf, hmac, rand};
use vmm::crypt::Key;
use zeroize::Zeroizing;

/// The version, the oldest compatible version and the header's length.
const START: [u8; 4] = [2, 1, 0, 10];
const FLAG_ENCRYPTED: u8 = 1;
const FLAG_256_BITS: u8 = 8;
const TAG_PLAINTEXT: u16 = 1;
const TAG_CIPHERTEXT: u16 = 2;
const TAG_HMAC: u16 = 3;
const TAG_IV: u16 = 6;
const KEY_BYTES: usize = 32;
/// Part of the stored format.
const HKDF_INFO: &[&[u8]] = &[b"limiquantix swtpm state"];

/// Derives swtpm's key from the VM's, so that the TPM process cannot read the VM's other files.
pub(super) fn file_key(key: &Key) -> Zeroizing<[u8; KEY_BYTES]> {
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(key.expose());
    let mut derived = Zeroizing::new([0; KEY_BYTES]);
    secret
        .expand(HKDF_INFO, hkdf::HKDF_SHA256)
        .and_then(|output| output.fill(&mut derived[..]))
        .expect("the key is as long as the hash");
    derived
}

pub(super) fn is_encrypted(file: &[u8]) -> bool {
    file.starts_with(&START) && file.get(5).is_some_and(|it| it & FLAG_ENCRYPTED != 0)
}

/// `None` if `file` is not a plain state file.
pub(super) fn encrypt(file: &[u8], key: &Key) -> Option<Vec<u8>> {
    let (key, mut data) = (file_key(key), field(file, TAG_PLAINTEXT)?.to_vec());
    let padding = KEY_BYTES - data.len() % KEY_BYTES;
    data.resize(data.len() + padding, padding as u8);
    let mut iv = [0; KEY_BYTES];
    rand::fill(&mut iv).ok()?;
    let context = EncryptionContext::Iv128(FixedLength::try_from(&iv[..16]).ok()?);
    let cipher = UnboundCipherKey::new(&AES_256, &key[..]).and_then(EncryptingKey::cbc);
    cipher.ok()?.less_safe_encrypt(&mut data, context).ok()?;
    let signer = hmac::Key::new(hmac::HMAC_SHA256, &key[..]);
    let mac = hmac::sign(&signer, &[&data[..], &iv[..]].concat());
    let fields = [
        (TAG_CIPHERTEXT, &data[..]),
        (TAG_HMAC, mac.as_ref()),
        (TAG_IV, &iv[..]),
    ];
    Some(assemble(FLAG_ENCRYPTED | FLAG_256_BITS, &fields))
}

/// `None` if `file` is damaged or has another key.
pub(super) fn decrypt(file: &[u8], key: &Key) -> Option<Vec<u8>> {
    let (key, mut data) = (file_key(key), field(file, TAG_CIPHERTEXT)?.to_vec());
    let (iv, mac) = (field(file, TAG_IV)?, field(file, TAG_HMAC)?);
    let signer = hmac::Key::new(hmac::HMAC_SHA256, &key[..]);
    hmac::verify(&signer, &[&data[..], iv].concat(), mac).ok()?;
    let context = DecryptionContext::Iv128(FixedLength::try_from(iv.get(..16)?).ok()?);
    let cipher = UnboundCipherKey::new(&AES_256, &key[..]).and_then(DecryptingKey::cbc);
    cipher.ok()?.decrypt(&mut data, context).ok()?;
    let len = data.len().checked_sub(usize::from(*data.last()?))?;
    Some(plain(&data[..len]))
}

/// The unencrypted file that holds `data`.
pub(super) fn plain(data: &[u8]) -> Vec<u8> {
    assemble(0, &[(TAG_PLAINTEXT, data)])
}

fn field(file: &[u8], wanted: u16) -> Option<&[u8]> {
    let mut fields = file.strip_prefix(&START[..])?.get(6..)?;
    loop {
        let (tag, rest) = fields.split_first_chunk::<2>()?;
        let (len, rest) = rest.split_first_chunk::<4>()?;
        let (bytes, rest) = rest.split_at_checked(u32::from_be_bytes(*len) as usize)?;
        if u16::from_be_bytes(*tag) == wanted {
            return Some(bytes);
        }
        fields = rest;
    }
}

fn assemble(flags: u8, fields: &[(u16, &[u8])]) -> Vec<u8> {
    let mut file = START.to_vec();
    file.extend([0, flags, 0, 0, 0, 0]);
    for (tag, bytes) in fields {
        file.extend(tag.to_be_bytes());
        file.extend((bytes.len() as u32).to_be_bytes());
        file.extend_from_slice(bytes);
    }
    let len = file.len() as u32;
    file[6..10].copy_from_slice(&len.to_be_bytes());
    file
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read, Write};
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    /// Boots a TPM, and returns how often it has booted (`resetCount` of TPM2_ReadClock).
    fn boot(folder: &Path, options: &str) -> u8 {
        let script = format!(
            "exec swtpm chardev --tpm2 --fd 3 --flags not-need-init,startup-clear \
             --tpmstate dir=. {options} 3<&0"
        );
        let (mut socket, other) = UnixStream::pair().unwrap();
        let mut swtpm = Command::new("sh")
            .args(["-c", &script])
            .current_dir(folder)
            .stdin(OwnedFd::from(other))
            .spawn()
            .unwrap();
        let (read_clock, mut response) = ([0x80, 1, 0, 0, 0, 10, 0, 0, 1, 0x81], [0; 64]);
        let sent = socket.write_all(&read_clock);
        let received = sent.and_then(|()| socket.read(&mut response));
        swtpm.kill().unwrap();
        swtpm.wait().unwrap();
        assert_eq!(received.unwrap(), 35);
        response[29]
    }

    #[test]
    fn swtpm_keeps_its_state_through_encryption_and_decryption() {
        let (folder, key) = (tempfile::tempdir().unwrap(), Key::generate().unwrap());
        let (folder, state) = (folder.path(), folder.path().join("tpm2-00.permall"));
        fs::write(folder.join("key"), &file_key(&key)[..]).unwrap();
        assert_eq!(boot(folder, ""), 1);
        fs::write(&state, encrypt(&fs::read(&state).unwrap(), &key).unwrap()).unwrap();
        let options = "--key file=key,format=binary,mode=aes-256-cbc";
        assert_eq!(boot(folder, options), 2);
        fs::write(&state, decrypt(&fs::read(&state).unwrap(), &key).unwrap()).unwrap();
        assert_eq!(boot(folder, ""), 3);
    }

    #[test]
    fn a_damaged_file_or_another_key_never_yields_other_data() {
        let key = Key::from_bytes(&Vec::from_iter(0..64_u8)).unwrap();
        assert_eq!(hex::encode(&file_key(&key)[..8]), "010d60f1ab9f6fa3");
        for len in [0, 15, 32, 33] {
            let original = plain(&vec![7; len]);
            let file = encrypt(&original, &key).unwrap();
            assert!(is_encrypted(&file) && !is_encrypted(&original));
            assert_eq!(decrypt(&file, &key).unwrap(), original);
            assert_eq!(decrypt(&file, &Key::generate().unwrap()), None);
            for bit in 0..file.len() * 8 {
                let mut damaged = file.clone();
                damaged[bit / 8] ^= 1 << (bit % 8);
                assert!(decrypt(&damaged, &key).is_none_or(|it| it == original));
                assert_eq!(decrypt(&file[..bit / 8], &key), None);
            }
        }
    }
}
