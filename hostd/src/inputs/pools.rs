//! Refuses settings of storage pools that hosts could not use.

use api::pools::PoolKind;
use api::{ApiError, ErrorCode};

/// A Ceph key begins with the number of its cipher. This is `aes256k` (2) in base64.
const AES256K_PREFIX: &str = "Ag";

/// Neither the image's Ceph libraries nor its kernel can use a key of the type `aes256k`.
pub(crate) fn check(kind: &PoolKind) -> Result<(), ApiError> {
    let PoolKind::CephRbd(ceph) = kind else {
        return Ok(());
    };
    match &ceph.key {
        Some(key) if key.0.starts_with(AES256K_PREFIX) => Err(ApiError::new(
            ErrorCode::Invalid,
            "the Ceph key has the type `aes256k`, but hosts support only the type `aes`",
            "run `ceph mon set auth_allowed_ciphers aes,aes256k`, then create a new user with \
             `ceph auth get-or-create-key` and `--key-type=aes`",
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use api::pools::CephRbd;
    use api::users::Secret;

    use super::*;

    #[test]
    fn only_keys_of_the_new_type_are_refused() {
        let with = |key: Option<&str>| {
            check(&PoolKind::CephRbd(CephRbd {
                key: key.map(|it| Secret(it.to_owned())),
                ..CephRbd::default()
            }))
        };
        assert!(with(None).is_ok());
        assert!(with(Some("AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==")).is_ok());
        let new = "AgAAAAAAAAAAACAAdGVzdHRlc3R0ZXN0dGVzdHRlc3R0ZXN0dGVzdHRlc3Q=";
        let error = with(Some(new)).unwrap_err();
        assert!(error.message.contains("aes256k") && error.hint.contains("--key-type=aes"));
    }
}
