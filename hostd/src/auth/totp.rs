//! Generates and verifies TOTP codes (RFC 6238) and recovery codes.
//!
//! The parameters are those that every authenticator app supports: SHA-1, six digits and 30
//! seconds. The codes of the previous and the next time step are accepted too.

use std::io;

use api::names::Name;
use api::sign_in::TotpKey;
use api::units::Millis;
use api::users::Secret;
use hostd_state::records::users::TotpRecord;
use hostd_state::transitions::totp::TotpProof;
use totp_rs::Builder;

use super::token;

const RECOVERY_CODES: usize = 10;

/// A random key of 160 bits, the length that RFC 4226 §4 recommends.
pub(crate) fn new_key(account: &Name) -> io::Result<TotpKey> {
    let totp = Builder::new()
        .with_secret(token::random::<20>()?)
        .with_issuer(Some("limiquantix"))
        .with_account_name(account.as_str())
        .build()
        .map_err(io::Error::other)?;
    Ok(TotpKey {
        secret: Secret(totp.secret().to_base32()),
        url: Secret(totp.to_url().map_err(io::Error::other)?),
    })
}

/// Codes of 80 random bits, which are too many to search even with a fast hash.
pub(crate) fn new_recovery_codes() -> io::Result<Vec<Secret>> {
    let code = |_| -> io::Result<Secret> {
        let bytes = token::random::<10>()?;
        let groups: Vec<_> = bytes.chunks(2).map(hex::encode).collect();
        Ok(Secret(groups.join("-")))
    };
    (0..RECOVERY_CODES).map(code).collect()
}

pub(crate) fn recovery_hash(code: &Secret) -> Secret {
    token::hash(&normalized(code))
}

/// The time step whose code this is, if that step is current.
pub(crate) fn step_of(key: &Secret, code: &Secret, now: Millis) -> Option<u64> {
    let key = totp_rs::Secret::try_from_base32(&key.0).ok()?;
    let totp = Builder::new().with_secret(key).build_noncompliant();
    totp.check(&normalized(code).0, now.0 / 1000)
}

/// Verifies a TOTP code or recovery code that this host's state does not show as used.
pub(crate) fn verify(totp: &TotpRecord, code: &Secret, now: Millis) -> Option<TotpProof> {
    let proof = match step_of(&totp.key, code, now) {
        Some(step) => TotpProof::Step(step),
        None => TotpProof::Recovery(recovery_hash(code)),
    };
    totp.accepts(&proof).then_some(proof)
}

fn normalized(code: &Secret) -> Secret {
    Secret(code.0.replace([' ', '-'], "").to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rfc_6238_test_vector_is_valid_for_three_time_steps() {
        let key = Secret("GEZDGNBVGY3TQOJQGEZDGNBVGY3TQOJQ".to_owned());
        let code = Secret("081 804".to_owned());
        let at = |seconds: u64| step_of(&key, &code, Millis(seconds * 1000));
        let (time, step) = (1_111_111_109, Some(0x0235_23ec));
        assert_eq!([at(time - 30), at(time), at(time + 30)], [step; 3]);
        assert_eq!([at(time - 60), at(time + 60)], [None; 2]);
    }
}
