//! Keeps byte order marks out of secrets.
//!
//! Windows editors begin a file with a mark, and PowerShell can add another one to a pipe. Versions
//! before 0.3.0 hashed these marks with a password or passphrase, so every check against a stored
//! hash or key tries all [`spellings`].

use api::users::Secret;

const MARK: &str = "\u{feff}";
const MARKS_MAX: usize = 2;

/// The secret without leading marks.
pub(crate) fn strip(secret: &Secret) -> Secret {
    Secret(secret.0.trim_start_matches(MARK).to_owned())
}

/// The forms in which a secret may have been stored, beginning with the one without marks.
pub(crate) fn spellings(secret: &Secret) -> impl Iterator<Item = Secret> + use<> {
    let plain = strip(secret);
    (0..=MARKS_MAX).map(move |marks| Secret(MARK.repeat(marks) + &plain.0))
}
