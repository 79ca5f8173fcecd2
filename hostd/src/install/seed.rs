//! The seed: answers for an unattended install.
//!
//! `seed.toml`, in the root of a volume labelled `LQX_SEED` (FAT or ISO 9660), or at the URL of `lqx.seed=` on the
//! kernel's command line. Unknown keys are refused: a misspelt `erase` must not pass silently.
//!
//! ```toml
//! [install]
//! disk = "nvme0n1"           # kernel name, /dev path, serial number or "size < 1TB, model = X"
//! erase = "nvme0n1"          # only needed when the disk is not blank; must name the same disk
//!                            # to replace a finished install: its id
//! hostname = "lqx-1"         # default: lqx- and the end of a MAC address
//!
//! [network]                  # default: DHCP on the first NIC with a link
//! nic = "eth0"
//! address = "dhcp"           # or: address = { static = { address = "192.0.2.7/24", gateway = "192.0.2.1" } }
//! dns = ["192.0.2.53"]
//!
//! [join]                     # the cluster it joins once it is installed; default: none
//! address = "192.0.2.8"      # any host of it; default: found in its network by multicast DNS
//! fingerprint = "bb3b…"      # as its consoles show it
//! token = "lqx_…"            # without it, it waits for approval
//!
//! [storage]
//! contribute_blank_disks = true   # add the other blank disks to the cluster's replicated pool
//! encrypt = true                  # default: encrypt VM data if the machine has a usable TPM
//! ```

use std::time::{Duration, Instant};

use api::install::InstallRequest;
use api::joining::Invitation;
use api::names::Name;
use api::system::NetworkSettings;
use hyper::StatusCode;
use serde::Deserialize;

use super::fetch::{FetchError, fetch};
use super::iso::Iso;
use super::seed_text;
use crate::host::blocks::Block;
use crate::host::cmdline::Cmdline;
use crate::host::fat::Fat;
use crate::host::read_at::{Device, ReadAt as _};
use crate::host::{Roots, probe};

/// Label of a seed volume.
pub const LABEL: &str = "LQX_SEED";
/// The file on it.
pub const FILE: &str = "seed.toml";
/// Notepad appends `.txt`, and Explorer hides it.
const FILE_NAMES: [&str; 2] = [FILE, "seed.toml.txt"];
/// Longest seed.
const LEN_MAX: u64 = 64 << 10;
/// How long a seed's server may be unreachable before we give up: switches take their time after link-up.
const FETCH_FOR: Duration = Duration::from_secs(120);

/// `seed.toml`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seed {
    /// What to install where.
    pub install: SeedInstall,
    /// The installed host's addresses. While installing, the address comes by DHCP.
    #[serde(default)]
    pub network: Option<NetworkSettings>,
    /// The cluster it joins.
    #[serde(default)]
    pub join: Option<Invitation>,
    /// The use of the other disks.
    #[serde(default)]
    pub storage: SeedStorage,
    /// Replaces the machine's kernel settings, even if nothing is installed.
    #[serde(default)]
    pub kernel: Option<api::boot::HostKernelSettings>,
}

/// `[storage]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedStorage {
    /// Add the host's blank disks to the cluster's replicated pool.
    #[serde(default)]
    pub contribute_blank_disks: bool,
    /// See [`InstallRequest::encrypt_data`].
    #[serde(default)]
    pub encrypt: Option<bool>,
}

/// `[install]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SeedInstall {
    /// The disk.
    pub disk: String,
    /// Consent to erase it.
    #[serde(default)]
    pub erase: Option<String>,
    /// The host's name.
    #[serde(default)]
    pub hostname: Option<Name>,
}

/// Where a seed is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SeedPlace {
    /// On the command line. Needs an address first.
    Url {
        /// Where.
        url: String,
        /// What it must hash to.
        sha256: Option<String>,
    },
    /// On a volume, read already.
    Volume {
        /// Which.
        device: String,
        /// Its text.
        bytes: Vec<u8>,
    },
}

/// The seed could not be had.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// Not TOML, or not this schema.
    #[error("{place}: the seed is not valid: {why}")]
    Parse {
        /// Where it is.
        place: String,
        /// Line and reason.
        why: String,
    },
    /// The server did not give it.
    #[error("could not fetch the seed {0}")]
    Fetch(String, #[source] FetchError),
    /// The volume has the label and no readable file.
    #[error("{0} is labelled {LABEL} but has no readable {FILE}")]
    NoFile(String),
}

impl SeedError {
    /// There is a server, and it has no seed.
    pub fn is_absent(&self) -> bool {
        matches!(
            self,
            Self::Fetch(_, FetchError::Status(StatusCode::NOT_FOUND))
        )
    }
}

impl Seed {
    /// Parses it.
    pub fn parse(text: &str, place: &str) -> Result<Self, SeedError> {
        let mut seed: Self = seed_text::parse(text).map_err(|why| SeedError::Parse {
            place: place.to_owned(),
            why,
        })?;
        seed.network = seed.network.map(crate::inputs::spelling::network_settings);
        Ok(seed)
    }

    /// Parses a file in UTF-8 or UTF-16.
    pub fn from_bytes(bytes: &[u8], place: &str) -> Result<Self, SeedError> {
        let text = seed_text::decode(bytes).map_err(|why| SeedError::Parse {
            place: place.to_owned(),
            why,
        })?;
        Self::parse(&text, place)
    }

    /// As a request to the installer.
    pub fn into_request(self) -> InstallRequest {
        InstallRequest {
            disk: self.install.disk,
            erase: self.install.erase,
            hostname: self.install.hostname,
            network: self.network,
            join: self.join,
            contribute_blank_disks: self.storage.contribute_blank_disks,
            encrypt_data: self.storage.encrypt,
            dry_run: false,
        }
    }
}

impl SeedPlace {
    /// Looks for a seed; the command line counts before a volume. Looks once: media may still be appearing.
    pub fn find(roots: &Roots, cmdline: &Cmdline) -> Result<Option<Self>, SeedError> {
        Self::among(probe::possible_media(roots), cmdline)
    }

    pub(super) fn among(blocks: Vec<Block>, cmdline: &Cmdline) -> Result<Option<Self>, SeedError> {
        if let Some(url) = &cmdline.seed {
            return Ok(Some(Self::Url {
                url: url.clone(),
                sha256: cmdline.seed_sha256.clone(),
            }));
        }
        for block in blocks {
            let Ok(device) = Device::open(&block.path) else {
                continue;
            };
            match read_volume(&device) {
                None => {}
                Some(None) => return Err(SeedError::NoFile(block.name)),
                Some(Some(bytes)) => {
                    return Ok(Some(Self::Volume {
                        device: block.name,
                        bytes,
                    }));
                }
            }
        }
        Ok(None)
    }

    /// Gets and parses it.
    pub async fn load(&self) -> Result<Seed, SeedError> {
        match self {
            Self::Volume { device, bytes } => Seed::from_bytes(bytes, &format!("/dev/{device}")),
            Self::Url { url, sha256 } => {
                let bytes = self.fetch(url, sha256.as_deref()).await?;
                Seed::from_bytes(&bytes, url)
            }
        }
    }

    async fn fetch(&self, url: &str, sha256: Option<&str>) -> Result<Vec<u8>, SeedError> {
        let until = Instant::now() + FETCH_FOR;
        let mut pause = Duration::from_millis(250);
        loop {
            let mut bytes = Vec::new();
            match fetch(url, sha256, LEN_MAX, &mut bytes).await {
                Ok(_) => return Ok(bytes),
                Err(error) if error.is_temporary() && Instant::now() + pause < until => {
                    tracing::warn!(url, %error, "the seed is unavailable; retrying");
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(Duration::from_secs(5));
                }
                Err(error) => return Err(SeedError::Fetch(url.to_owned(), error)),
            }
        }
    }
}

/// Whether the device is a seed volume.
pub(super) fn is_on(block: &Block) -> bool {
    Device::open(&block.path).is_ok_and(|device| read_volume(&device).is_some())
}

/// `None`: not a seed volume. `Some(None)`: one without the file.
fn read_volume(device: &Device) -> Option<Option<Vec<u8>>> {
    if let Some(iso) = Iso::open(device) {
        if !iso.label.eq_ignore_ascii_case(LABEL) {
            return None;
        }
        let bytes = FILE_NAMES.iter().find_map(|name| iso.read(name, LEN_MAX));
        return Some(bytes.and_then(Result::ok));
    }
    let fat = Fat::open(device).ok()?;
    if !fat.label().ok()??.eq_ignore_ascii_case(LABEL) {
        return None;
    }
    let read = || {
        let entry = FILE_NAMES.iter().find_map(|name| fat.find(name).ok()?)?;
        if entry.is_dir || entry.len > LEN_MAX {
            return None;
        }
        let file = fat.open_file(&entry).ok()?;
        file.read_vec(0, usize::try_from(entry.len).ok()?).ok()
    };
    Some(read())
}

#[cfg(test)]
mod tests {
    use api::system::AddressMode;

    use super::*;

    #[test]
    fn a_seed_is_a_request() {
        let seed = Seed::parse(
            r#"
            [install]
            disk = "nvme0n1"
            erase = "S123"
            hostname = "lqx-1"
            [network]
            nic = "enp1s0"
            address = { static = { address = "192.0.2.7/24", gateway = "192.0.2.1" } }
            dns = ["192.0.2.53"]
            [join]
            address = "192.0.2.8"
            fingerprint = "0f"
            "#,
            "test",
        )
        .unwrap();
        let request = seed.into_request();
        assert_eq!(request.disk, "nvme0n1");
        assert_eq!(request.erase.as_deref(), Some("S123"));
        assert_eq!(request.join.unwrap().address.as_deref(), Some("192.0.2.8"));
        assert!(matches!(
            request.network.unwrap().address,
            AddressMode::Static { .. }
        ));
        let least =
            Seed::parse("[install]\ndisk='vda'\n[network]\naddress='dhcp'\n", "test").unwrap();
        assert_eq!(least.network.unwrap().address, AddressMode::Dhcp);
    }

    #[test]
    fn blank_disks_are_contributed_only_on_request() {
        let contributes = |storage: &str| {
            let seed = Seed::parse(&format!("[install]\ndisk='vda'\n{storage}"), "test");
            seed.ok().map(|it| it.into_request().contribute_blank_disks)
        };
        assert_eq!(contributes(""), Some(false));
        assert_eq!(contributes("[storage]"), Some(false));
        assert_eq!(
            contributes("[storage]\ncontribute_blank_disks=true"),
            Some(true)
        );
        assert_eq!(contributes("[storage]\ncontribute_blank_disk=true"), None);
    }

    #[test]
    fn a_seed_can_require_or_decline_encryption() {
        let requests = ["", "encrypt=true", "encrypt=false"].map(|key| {
            let seed = Seed::parse(&format!("[install]\ndisk='vda'\n[storage]\n{key}"), "test");
            seed.unwrap().into_request().encrypt_data
        });
        assert_eq!(requests, [None, Some(true), Some(false)]);
    }

    #[test]
    fn a_seed_marks_the_storage_interface() {
        let text = "[install]\ndisk='vda'\n[network]\nnic='eth0'\naddress='dhcp'\n\
            interfaces=[{name='san',uplink='eth1',addresses=['10.30.0.7/24'],storage=true}]";
        let network = Seed::parse(text, "test").unwrap().network.unwrap();
        assert!(network.interfaces[0].storage);
    }

    #[test]
    fn a_misspelt_key_is_refused_with_its_name_and_place() {
        let error = Seed::parse("[install]\ndisk='vda'\nerese='vda'\n", "/dev/sr1").unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("/dev/sr1") && text.contains("erese"),
            "{text}"
        );
        assert!(Seed::parse("[install]\n", "t").is_err());
        assert!(Seed::parse("[install]\ndisk='vda'\nhostname='no/good'\n", "t").is_err());
    }
}
