//! Recovery of a lost password through a file on the state partition.
//!
//! Write access to that partition is the proof of ownership. It grants nothing new, because the
//! partition also holds the cluster's keys. An encrypted partition requires its recovery key.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::names::Name;
use api::users::{PasswordReset, Secret};
use tracing::warn;

/// The file's name. Its first line is a user name and its second line the new password.
pub const FILE: &str = "reset-password";
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// Applies and deletes the file in the directory `state`, if it exists. Waits for a quorum.
pub async fn apply(state: PathBuf, local: Client) {
    // Deleting first ensures that the file cannot overwrite a later password at the next boot.
    let bytes = match take(&state) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => return warn!(%error, "could not read and delete {FILE}"),
    };
    let Some((user, request)) = parse(&bytes) else {
        return warn!("ignored {FILE}: expected two lines of text, a user name and a password");
    };
    while let Err(error) = reset(&local, &user, &request).await {
        if matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::Invalid)) {
            return warn!(%error, "ignored {FILE}");
        }
        warn!(%error, "could not apply {FILE}; retrying");
        tokio::time::sleep(RETRY_EVERY).await;
    }
    warn!(%user, "password reset by {FILE}");
}

/// Also removes the second factor, which would keep the owner locked out.
async fn reset(local: &Client, user: &Name, request: &PasswordReset) -> Result<(), ClientError> {
    local.user_password_reset(user, request).await?;
    if local.user_get(user).await?.totp {
        local.user_totp_reset(user).await?;
    }
    Ok(())
}

fn take(state: &Path) -> io::Result<Vec<u8>> {
    let bytes = fs::read(state.join(FILE))?;
    fs::remove_file(state.join(FILE))?;
    hostd_sys::durable::sync_folder(state)?;
    Ok(bytes)
}

fn parse(bytes: &[u8]) -> Option<(Name, PasswordReset)> {
    let text = api::text::decode(bytes).ok()?;
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    let [user, password] = lines[..] else {
        return None;
    };
    let password = Secret(password.to_owned());
    Some((user.trim().parse().ok()?, PasswordReset { password }))
}
