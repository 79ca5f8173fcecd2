//! The files of a VM as they lie in a VMware datastore. Clients and hosts use this to find a VM's
//! disks and their snapshots in a folder.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use super::files::{DESCRIPTOR_BYTES_MAX, decode_name, decode_stored, decode_text};

/// How much of a sparse disk is searched for its embedded descriptor.
const EMBEDDED_BYTES_MAX: u64 = 64 << 10;

/// The settings of a `.vmx` file, by lower-case key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VmxSettings(BTreeMap<String, String>, Option<String>);

/// A device on a storage controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmxDrive {
    /// `ide`, `scsi`, `sata` or `nvme`.
    pub bus: &'static str,
    /// The controller's number.
    pub controller: u8,
    /// The unit on that controller.
    pub unit: u8,
    /// The type of device.
    pub kind: VmxDriveKind,
    /// The disk's descriptor, an ISO image or a host device. May be empty.
    pub file: String,
}

/// The type of a [`VmxDrive`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmxDriveKind {
    /// A virtual disk.
    Disk,
    /// A CD-ROM drive.
    Cdrom,
    /// A SCSI device of the host.
    Passthrough,
}

impl VmxDrive {
    /// The prefix of the drive's settings, such as `scsi0:1`.
    pub fn name(&self) -> String {
        format!("{}{}:{}", self.bus, self.controller, self.unit)
    }
}

impl VmxSettings {
    /// Reads lines of the form `key = "value"`, and ignores all others.
    pub fn parse(text: &str) -> Self {
        let text = text.replace("\r\n", "\n");
        let mut lines = text.split(['\n', '\r']);
        let (mut settings, mut unclosed) = (BTreeMap::new(), None);
        while let Some(line) = lines.next().map(str::trim) {
            let Some((key, value)) = line.split_once('=').filter(|_| !line.starts_with('#')) else {
                continue;
            };
            let (key, mut value) = (key.trim().to_ascii_lowercase(), value.trim().to_owned());
            // Pasted user data can span lines. They may hold secrets, and must not become keys.
            let is_open = |line: &str| line.matches('"').count() % 2 == 1;
            if key.starts_with(crate::guestinfo::PREFIX) && is_open(&value) {
                let is_text = |line: &&str| unclosed.is_none() && !is_setting(line);
                let text = lines.clone().take_while(is_text).enumerate();
                match text.filter(|it| is_open(it.1)).map(|it| it.0).last() {
                    Some(last) => {
                        (lines.by_ref().take(last + 1)).for_each(|it| value.extend(["\n", it]))
                    }
                    None => _ = unclosed.get_or_insert_with(|| key.clone()),
                }
            }
            let quoted = value.strip_prefix('"').and_then(|it| {
                match key.starts_with(crate::guestinfo::PREFIX) {
                    true => Some(it.rsplit_once('"')?.0),
                    false => it.split('"').next(),
                }
            });
            settings.insert(key, unescape(quoted.unwrap_or(&value)));
        }
        Self(settings, unclosed)
    }

    /// The first guestinfo key whose value has no closing quote before the next setting. The keys
    /// that follow it may be lines of that value.
    pub fn unclosed(&self) -> Option<&str> {
        self.1.as_deref()
    }

    /// All keys and their values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (&key[..], &value[..]))
    }

    /// The value of a lower-case key, unless it is empty.
    pub fn get(&self, key: &str) -> Option<&str> {
        let value = self.0.get(key)?;
        (!value.is_empty()).then_some(value.as_str())
    }

    /// The value of a Boolean setting.
    pub fn flag(&self, key: &str) -> Option<bool> {
        let value = self.get(key)?.to_ascii_lowercase();
        Some(matches!(value.as_str(), "true" | "yes" | "1"))
    }

    /// The devices that are present, such as `ethernet0`.
    pub fn devices(&self) -> impl Iterator<Item = &str> {
        let present = self.0.keys().filter(|key| self.flag(key) == Some(true));
        present.filter_map(|key| key.strip_suffix(".present"))
    }

    /// The drives, by bus, controller and unit.
    pub fn drives(&self) -> Vec<VmxDrive> {
        let mut drives = Vec::new();
        for bus in ["ide", "scsi", "sata", "nvme"] {
            let first = drives.len();
            drives.extend(self.devices().filter_map(|name| self.drive(bus, name)));
            drives[first..].sort_by_key(|drive| (drive.controller, drive.unit));
        }
        drives
    }

    fn drive(&self, bus: &'static str, name: &str) -> Option<VmxDrive> {
        let (controller, unit) = name.strip_prefix(bus)?.split_once(':')?;
        if self.flag(&format!("{bus}{controller}.present")) == Some(false) {
            return None;
        }
        let setting = |key| self.get(&format!("{name}.{key}")).unwrap_or("");
        let kind = setting("devicetype").to_ascii_lowercase();
        Some(VmxDrive {
            bus,
            controller: controller.parse().ok()?,
            unit: unit.parse().ok()?,
            kind: match (kind.contains("cdrom"), kind.contains("passthru")) {
                (true, _) => VmxDriveKind::Cdrom,
                (_, true) => VmxDriveKind::Passthrough,
                _ => VmxDriveKind::Disk,
            },
            file: setting("filename").to_owned(),
        })
    }
}

/// Whether a line starts like a setting. A shell's `NAME="value"` does not.
fn is_setting(line: &str) -> bool {
    line.split_once('=').is_some_and(|(key, value)| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "._:-".contains(c);
        let is_key = key.trim().chars().all(is_plain) && (key.ends_with(' ') || key.contains('.'));
        is_key && value.trim_start().starts_with('"')
    })
}

/// Decodes VMware's `|XX`, which stands for a byte.
fn unescape(value: &str) -> String {
    let mut parts = value.split('|');
    let mut bytes = parts.next().unwrap_or("").as_bytes().to_vec();
    for part in parts {
        let byte = part.get(..2).and_then(|it| u8::from_str_radix(it, 16).ok());
        bytes.push(byte.unwrap_or(b'|'));
        bytes.extend_from_slice(&part.as_bytes()[byte.map_or(0, |_| 2)..]);
    }
    decode_name(&bytes)
}

/// The last component of a Unix or Windows path.
pub fn base_name(path: &str) -> &str {
    path.rsplit(['/', '\\']).next().unwrap_or(path)
}

fn has_extension(name: &str, extension: &str) -> bool {
    let found = Path::new(name).extension();
    found.is_some_and(|it| it.eq_ignore_ascii_case(extension))
}

/// The files that a `.vmx` file or a VMDK disk needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct References {
    /// The disks of a VM, or the extents of a disk.
    pub files: Vec<String>,
    /// The file name of a snapshot's parent. Its recorded folder is not used, because the host
    /// verifies the parent by its content ID.
    pub parent: Option<String>,
}

impl References {
    /// Reads the start of the file called `name`. Other types of file have no references.
    ///
    /// # Errors
    /// The file cannot be read or decoded.
    pub fn read(name: &str, file: &File) -> io::Result<Self> {
        let mut bytes = Vec::new();
        file.take(EMBEDDED_BYTES_MAX).read_to_end(&mut bytes)?;
        if bytes.starts_with(b"KDMV") {
            let text = String::from_utf8_lossy(bytes.get(512..).unwrap_or_default());
            let parent = Self::of_descriptor(text.split('\0').next().unwrap_or("")).parent;
            let files = Vec::new();
            return Ok(Self { files, parent });
        }
        let start = decode_stored(&bytes[..bytes.len().min(64)]);
        let start = start.to_ascii_lowercase();
        let is_vmx = has_extension(name, "vmx");
        if !is_vmx && !start.starts_with("# disk descriptorfile") && !start.starts_with("version=")
        {
            return Ok(Self::default());
        }
        let mut rest = file.take(DESCRIPTOR_BYTES_MAX - EMBEDDED_BYTES_MAX);
        rest.read_to_end(&mut bytes)?;
        let text = decode_text(&bytes).map_err(io::Error::other)?;
        if !is_vmx {
            return Ok(Self::of_descriptor(&text));
        }
        let drives = VmxSettings::parse(&text).drives().into_iter();
        let disks = drives.filter(|it| it.kind == VmxDriveKind::Disk && !it.file.is_empty());
        Ok(Self {
            files: disks.map(|disk| disk.file).collect(),
            parent: None,
        })
    }

    fn of_descriptor(text: &str) -> Self {
        let mut references = Self::default();
        for line in text.lines() {
            let word = line
                .trim_start()
                .split([' ', '\t', '='])
                .next()
                .unwrap_or("");
            match line.split('"').nth(1).filter(|name| !name.is_empty()) {
                Some(name) if matches!(word, "RW" | "RDONLY" | "NOACCESS") => {
                    references.files.push(name.to_owned());
                }
                Some(name) if word.eq_ignore_ascii_case("parentFileNameHint") => {
                    references.parent = Some(base_name(name).to_owned());
                }
                _ => {}
            }
        }
        references
    }

    /// The files and the parent.
    pub fn all(self) -> Vec<String> {
        self.files.into_iter().chain(self.parent).collect()
    }
}

/// A VM or disk must not be imported from its folder.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    /// The disk holds the state from before a snapshot.
    #[error(
        "{disk:?} has old data: the snapshot {snapshot:?} beside it holds later changes; import \
         the .vmx file or the newest snapshot's descriptor"
    )]
    Outdated {
        /// The disk's file name.
        disk: String,
        /// A file of the snapshot.
        snapshot: String,
    },
    /// VMware has locked the files.
    #[error("the VM is in use, as the lock {0:?} shows; shut it down, or remove a stale lock")]
    Locked(String),
    /// The folder or one of its disks cannot be read.
    #[error("could not check the folder for snapshots: {0}")]
    Read(#[from] io::Error),
}

/// Refuses a `.vmx` or `.vmdk` file whose VM is running, and a disk that has a snapshot beside it.
/// A `.vmx` file names the current state of its disks. Other types of file are accepted.
///
/// # Errors
/// See [`FolderError`].
pub fn check_folder(path: &Path) -> Result<(), FolderError> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_disk = has_extension(&name, "vmdk");
    if !is_disk && !has_extension(&name, "vmx") {
        return Ok(());
    }
    let own = name.to_lowercase();
    let stem = own.trim_end_matches(".vmdk").trim_end_matches("-flat");
    let folder = path.parent().filter(|it| !it.as_os_str().is_empty());
    let entries = folder.unwrap_or(Path::new(".")).read_dir()?;
    let mut entries = entries.collect::<io::Result<Vec<_>>>()?;
    // The newest snapshot usually has the highest number.
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.file_name()));
    for entry in entries {
        let shown = entry.file_name().to_string_lossy().into_owned();
        let other = shown.to_lowercase();
        // ESXi on NFS 3, and Workstation.
        if other.starts_with(".lck-") || other == format!("{own}.lck") {
            return Err(FolderError::Locked(shown));
        }
        if !is_disk || other == own || !has_extension(&other, "vmdk") || !entry.path().is_file() {
            continue;
        }
        // An unrelated file that cannot be read must not prevent the import.
        let references = File::open(entry.path()).and_then(|it| References::read(&other, &it));
        let parent = references.ok().and_then(|it| it.parent);
        let is_child = parent.is_some_and(|it| it.to_lowercase() == format!("{stem}.vmdk"));
        if is_child || is_delta_of(&other, stem) {
            let (disk, snapshot) = (name.into_owned(), shown);
            return Err(FolderError::Outdated { disk, snapshot });
        }
    }
    Ok(())
}

/// Whether ESXi gives this name to a delta of the disk `stem`, whose descriptor may be lost.
fn is_delta_of(name: &str, stem: &str) -> bool {
    let rest = name.strip_prefix(stem).and_then(|it| it.strip_prefix('-'));
    let parts = rest.and_then(|rest| rest.split_once('-'));
    parts.is_some_and(|(number, suffix)| {
        number.len() == 6
            && number.bytes().all(|byte| byte.is_ascii_digit())
            && matches!(suffix, "delta.vmdk" | "sesparse.vmdk")
    })
}
