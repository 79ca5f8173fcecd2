//! Known answers, key handling, and encrypted files.

use std::os::unix::fs::FileExt;

use proptest::prelude::*;

use super::{CryptFile, Key, KeyError};
use crate::config::DiskConfig;

/// The key of the XTS-AES-256 test vectors in IEEE 1619.
const DIGITS: &str = "2718281828459045235360287471352662497757247093699959574966967627\
                      3141592653589793238462643383279502884197169399375105820974944592";

fn key() -> Key {
    Key::from_bytes(&hex::decode(DIGITS).unwrap()).unwrap()
}

#[test]
fn sectors_match_the_ieee_1619_vectors() {
    let plaintext: Vec<u8> = (0..=255).chain(0..=255).collect();
    for (sector, first, last) in [
        (
            0xff_u64,
            "1c3b3a102f770386e4836c99e370cf9b",
            "c4f36ffda9fcea70b9c6e693e148c151",
        ),
        (
            0xffff,
            "77a31251618a15e6b92d1d66dffe7b50",
            "a4f9e27b42af8100cb9d59cef9645803",
        ),
        (
            0xff_ffff_ffff,
            "64497e5a831e4a932c09be3e5393376d",
            "d609d273ad5b0d59631c531f6a0a57b9",
        ),
    ] {
        // The vector is the second sector, so the tweak has to advance.
        let (offset, mut bytes) = ((sector - 1) * 512, plaintext.repeat(2));
        key().encrypt(offset, &mut bytes).unwrap();
        assert_eq!(hex::encode(&bytes[512..528]), first);
        assert_eq!(hex::encode(&bytes[1008..]), last);
        bytes[..512].fill(0);
        key().decrypt(offset, &mut bytes).unwrap();
        assert_eq!(bytes[..512], [0_u8; 512]);
        assert_eq!(bytes[512..], plaintext[..]);
    }
}

#[test]
fn invalid_keys_and_partial_sectors_are_refused() {
    assert_eq!(Key::from_bytes(&[1; 32]), Err(KeyError::Length(32)));
    assert_eq!(Key::from_bytes(&[1; 64]), Err(KeyError::EqualHalves));
    assert!(key().encrypt(1, &mut [0; 512]).is_err());
    assert!(key().encrypt(0, &mut [0; 513]).is_err());
}

#[test]
fn a_key_crosses_the_control_socket_but_never_prints() {
    let mut disk = DiskConfig::raw("d", 0);
    assert!(!serde_json::to_string(&disk).unwrap().contains("key"));
    disk.key = Some(key());
    assert!(format!("{disk:?}").contains("key: Some(Key(..))"));
    let json = serde_json::to_string(&disk).unwrap();
    assert_eq!(serde_json::from_str::<DiskConfig>(&json).unwrap(), disk);
    let damaged = serde_json::from_str::<DiskConfig>(&json.replace("2718", "x"));
    let error = damaged.unwrap_err().to_string();
    assert!(error.contains("128") && !error.contains("31415"), "{error}");
}

proptest! {
    #[test]
    fn a_file_takes_any_offset_and_length(
        writes in prop::collection::vec((0..4000_usize, 1..2000_usize, any::<u8>()), 1..8),
    ) {
        let file = CryptFile::new(tempfile::tempfile().unwrap(), Some(key()));
        let mut model = Vec::<u8>::new();
        for (at, len, value) in writes {
            model.resize(model.len().max(at + len).next_multiple_of(512), 0);
            model[at..at + len].fill(value);
            file.write_all_at(&model[at..at + len], at as u64).unwrap();
            let mut read = vec![0xee_u8; len];
            file.read_exact_at(&mut read, at as u64 / 2).unwrap();
            assert_eq!(read[..], model[at / 2..][..len]);
        }
        assert_eq!(file.read_at(&mut [0; 9], model.len() as u64).unwrap(), 0);
        let mut stored = vec![0_u8; model.len()];
        file.file().read_exact_at(&mut stored, 0).unwrap();
        key().decrypt(0, &mut stored).unwrap();
        assert_eq!(stored, model);
    }
}
