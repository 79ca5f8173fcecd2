//! The address, pinned certificate and token of a command: from the variables that the integrations
//! use, or else from the saved logins, which are in one file that only its owner can read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Once;

use api::adapt::Unknown;
use api::client::{Client, Fingerprint};
use api::names::Ref;
use api::users::Secret;
use serde::{Deserialize, Serialize};

use crate::failure::Failure;
use crate::output::{joined, note};
use crate::platform::{self, HOME_VARIABLE};

/// The file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    /// The one signed in to last.
    pub(crate) current: Option<String>,
    /// By the name given to it.
    #[serde(default)]
    pub(crate) appliances: BTreeMap<String, Appliance>,
}

/// One appliance.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Appliance {
    /// Where it is.
    pub(crate) address: String,
    /// Its certificate's SHA-256.
    pub(crate) fingerprint: String,
    /// The session's token.
    pub(crate) token: Secret,
}

/// The saved login selected by `--appliance` (`None` is the most recent), `--project` and
/// `--accept-risk`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Profile<'a>(
    pub(crate) Option<&'a str>,
    pub(crate) Option<&'a Ref>,
    pub(crate) bool,
);

impl Profile<'_> {
    pub(crate) fn client(self) -> Result<Client, Failure> {
        let client = self.login()?.client()?;
        let client = client.asking_for_consent(Some(crate::terminal::consents));
        Ok(client.with_project(self.1.cloned()).accepting_risk(self.2))
    }

    /// The token in `LQX_TOKEN` if that is set, and otherwise the saved login.
    pub(crate) fn login(self) -> Result<Appliance, Failure> {
        match (Appliance::from_environment()?, self.0) {
            (Some(login), None) => Ok(login),
            (Some(_), Some(name)) => Err(Failure::Usage(format!(
                "LQX_TOKEN is set, and --appliance or LQX_APPLIANCE selects the saved login \
                 `{name}`; use only one of them"
            ))),
            (None, _) => Ok(self.saved(&Config::read(&Config::path()?)?)?.1.clone()),
        }
    }

    /// The saved login and its name, unless the environment asks for another user or address.
    pub(crate) fn saved(self, config: &Config) -> Result<(&str, &Appliance), Failure> {
        if has_token_variable() {
            return Err(Failure::Usage(
                "this command applies to a saved login; unset LQX_TOKEN first".to_owned(),
            ));
        }
        let (name, login) = config.appliance(self.0)?;
        match variable("LQX_ADDRESS")? {
            Some(address) if address != login.address => Err(Failure::Usage(format!(
                "LQX_ADDRESS is {address}, but the saved login `{name}` is for {}; set LQX_TOKEN, \
                 log in to {address}, or unset LQX_ADDRESS",
                login.address
            ))),
            _ => Ok((name, login)),
        }
    }

    /// Stores the new secret of this profile's token in every saved login that has the old one.
    pub(crate) fn replace_token(self, secret: &Secret) -> Result<(), Failure> {
        let old = self.login()?.token;
        if has_token_variable() {
            note("set LQX_TOKEN to the new secret");
        }
        Config::change_logins(|login| {
            if login.token == old {
                login.token = secret.clone();
            }
        })
    }
}

/// Refuses to log in to one address while `LQX_TOKEN` sends the following commands to another.
pub(crate) fn check_new_login(address: &str) -> Result<(), Failure> {
    if !has_token_variable() {
        return Ok(());
    }
    if variable("LQX_ADDRESS")?.as_deref() != Some(address) {
        return Err(Failure::Usage(format!(
            "LQX_TOKEN is set, so commands would not use a login to {address}; unset LQX_TOKEN \
             and LQX_ADDRESS first"
        )));
    }
    note("warning: commands use LQX_TOKEN instead of this login while that variable is set");
    Ok(())
}

pub(crate) fn has_token_variable() -> bool {
    std::env::var_os("LQX_TOKEN").is_some()
}

/// An empty variable is an error: a secret that a pipeline failed to fill in must not select the
/// saved login.
fn variable(name: &str) -> Result<Option<String>, Failure> {
    match std::env::var_os(name).map(|it| it.to_string_lossy().trim().to_owned()) {
        Some(value) if value.is_empty() => Err(Failure::Usage(format!(
            "{name} is empty; give it a value or unset it"
        ))),
        value => Ok(value),
    }
}

impl Config {
    /// `LQX_CONFIG`, else `limiquantix/config.toml` where configuration is kept.
    pub(crate) fn path() -> Result<PathBuf, Failure> {
        if let Some(path) = std::env::var_os("LQX_CONFIG") {
            return Ok(PathBuf::from(path));
        }
        let unset = || Failure::Usage(format!("neither {HOME_VARIABLE} nor LQX_CONFIG is set"));
        let folder = platform::config_folder().ok_or_else(unset)?;
        Ok(folder.join("limiquantix").join("config.toml"))
    }

    /// Reads the file; none is an empty one.
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        match fs::read(path)
            .and_then(|bytes| api::text::decode(&bytes).map_err(std::io::Error::other))
        {
            Ok(text) => toml::from_str(&text).map_err(|error| {
                // The error's own display quotes the line, which may hold a token.
                let before = text.bytes().take(error.span().map_or(0, |span| span.start));
                let line = 1 + before.filter(|byte| *byte == b'\n').count();
                Failure::Usage(format!(
                    "{}, line {line}: {}",
                    path.display(),
                    error.message()
                ))
            }),
            Err(error) if error.kind() == ErrorKind::InvalidData => Err(Failure::Ended(format!(
                "{} is not UTF-8 text; save it with UTF-8 encoding",
                path.display()
            ))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(Failure::here(format!("could not read {}", path.display()))(
                source,
            )),
        }
    }

    /// Writes the file whole or not at all, for its owner only.
    pub(crate) fn write(&self, path: &Path) -> Result<(), Failure> {
        let what = || format!("could not write {}", path.display());
        let text = toml::to_string(self).map_err(|error| Failure::Usage(error.to_string()))?;
        let folder = path.parent().unwrap_or(Path::new("."));
        platform::create_private_folder(folder).map_err(Failure::here(what()))?;
        let new = path.with_extension(format!("new-{}", std::process::id()));
        let mut file = platform::create_private_file(&new).map_err(Failure::here(what()))?;
        let written = file
            .write_all(text.as_bytes())
            .and_then(|()| file.sync_all())
            .and_then(|()| fs::rename(&new, path));
        written.map_err(|source| {
            let _ = fs::remove_file(&new);
            Failure::here(what())(source)
        })
    }

    /// Applies `change` to every saved login, and writes the file only if that changed any.
    pub(crate) fn change_logins(change: impl FnMut(&mut Appliance)) -> Result<(), Failure> {
        // Without a home folder, there are no saved logins.
        let Ok(path) = Self::path() else {
            return Ok(());
        };
        let before = Self::read(&path)?;
        let mut config = before.clone();
        config.appliances.values_mut().for_each(change);
        match config == before {
            true => Ok(()),
            false => config.write(&path),
        }
    }

    /// The appliance of that name, else the current one.
    pub(crate) fn appliance(&self, name: Option<&str>) -> Result<(&str, &Appliance), Failure> {
        let name = name.or(self.current.as_deref());
        let name = name.ok_or_else(|| {
            Failure::Usage(
                "not logged in; run `lqx login ADDRESS`, or `lqx setup` for a new host".to_owned(),
            )
        })?;
        let found = self.appliances.get_key_value(name);
        let found = found.ok_or_else(|| {
            let known: Vec<&str> = self.appliances.keys().map(String::as_str).collect();
            Failure::Usage(format!(
                "no saved login named `{name}`; saved logins: {}",
                known.join(", ")
            ))
        });
        found.map(|(name, appliance)| (name.as_str(), appliance))
    }
}

impl Appliance {
    /// `None` if `LQX_TOKEN` is not set. The token is never sent to an address from the file.
    fn from_environment() -> Result<Option<Self>, Failure> {
        let Some(token) = variable("LQX_TOKEN")? else {
            return Ok(None);
        };
        let missing = |name| Failure::Usage(format!("LQX_TOKEN is set, so {name} must be set too"));
        let address = variable("LQX_ADDRESS")?.ok_or_else(|| missing("LQX_ADDRESS"))?;
        let pinned = || {
            let config = Config::read(&Config::path().map_err(|_| missing("LQX_FINGERPRINT"))?)?;
            let mut logins = config.appliances.into_values();
            let login = logins.find(|it| it.address == address);
            (login.map(|it| it.fingerprint)).ok_or_else(|| missing("LQX_FINGERPRINT"))
        };
        let fingerprint = variable("LQX_FINGERPRINT")?.map_or_else(pinned, Ok)?;
        // The message omits the value, which can be a token in the wrong variable.
        let fingerprint: Fingerprint = (fingerprint.parse())
            .map_err(|error| Failure::Usage(format!("invalid LQX_FINGERPRINT: {error}")))?;
        Ok(Some(Self {
            address,
            fingerprint: fingerprint.to_string(),
            token: Secret(token),
        }))
    }

    /// A client of it.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let pinned: Fingerprint = fingerprint(&self.fingerprint)?;
        let client = Client::https(&self.address, pinned)?
            .on_unknown(warn_of_newer_host)
            .on_stale(warn_of_stale_state);
        Ok(client.with_token(self.token.clone()))
    }
}

/// Warns once per run, because the output differs from what the host sent.
fn warn_of_newer_host(unknown: &[Unknown]) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        let names: BTreeSet<String> = unknown.iter().map(Unknown::to_string).collect();
        note(&format!(
            "warning: the host is newer than this lqx, which omits or shows a stand-in for {}; \
             update lqx",
            joined(names)
        ));
    });
}

fn warn_of_stale_state() {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        note("warning: the host has no quorum, so this may be outdated; see `lqx alerts`");
    });
}

/// Reads a fingerprint given by a person.
pub(crate) fn fingerprint(text: &str) -> Result<Fingerprint, Failure> {
    text.parse()
        .map_err(|error| Failure::Usage(format!("`{text}`: {error}")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn what_was_written_is_read_and_nobody_else_reads_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a/b/config.toml");
        assert_eq!(Config::read(&path).unwrap(), Config::default());
        let mut config = Config::default();
        let appliance = Appliance {
            address: "192.0.2.7".to_owned(),
            fingerprint: "00".repeat(32),
            token: Secret("s3cret".to_owned()),
        };
        config
            .appliances
            .insert("lab".to_owned(), appliance.clone());
        assert!(
            config
                .appliance(None)
                .unwrap_err()
                .to_string()
                .contains("not logged in")
        );
        config.current = Some("lab".to_owned());
        config.write(&path).unwrap();
        config.write(&path).unwrap();
        let read = Config::read(&path).unwrap();
        assert_eq!(read.appliance(None).unwrap(), ("lab", &appliance));
        assert!(read.appliance(Some("other")).is_err());
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
        assert!(!format!("{read:?}").contains("s3cret"));
    }

    #[test]
    fn a_syntax_error_names_the_line_without_printing_the_token() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        fs::write(&path, "[appliances.lab]\ntoken = \"s3cret\n").unwrap();
        let error = Config::read(&path).unwrap_err().to_string();
        assert!(
            error.contains("line 2") && !error.contains("s3cret"),
            "{error}"
        );
    }

    #[test]
    fn a_file_with_unknown_words_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        fs::write(&path, "curent = \"x\"\n").unwrap();
        assert_eq!(Config::read(&path).unwrap_err().status(), 2);
    }
}
