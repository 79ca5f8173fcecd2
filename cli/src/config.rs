//! Which appliances were signed in to: address, pinned certificate, token. One file, readable by its owner only.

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
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
        Config::read(&Config::path()?)?
            .appliance(self.0)?
            .1
            .client()
            .map(|client| client.with_project(self.1.cloned()).accepting_risk(self.2))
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
    /// A client of it.
    pub(crate) fn client(&self) -> Result<Client, Failure> {
        let pinned: Fingerprint = fingerprint(&self.fingerprint)?;
        let client = Client::https(&self.address, pinned)?.on_unknown(warn_of_newer_host);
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
