//! Reading and writing EFI variables.
//!
//! efivarfs: each file is four bytes of attributes, then the value (Linux `Documentation/filesystems/efivarfs.rst`).

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::PathBuf;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use super::Roots;

const DIRECTORY: &str = "firmware/efi/efivars";
/// Non-volatile, and accessible both during boot and at run time.
const PERSISTENT: u32 = 0x7;

/// The boot loader interface's vendor id (systemd, "The Boot Loader Interface").
pub const LOADER: &str = "4a67b082-0a4c-41cf-b6c7-440b29bb8c4f";
/// The UEFI specification's own variables.
pub const GLOBAL: &str = "8be4df61-93ca-11d2-aa0d-00e098032b8c";

/// The value of a variable; `None` when it is not there (or there is no EFI).
pub fn read(roots: &Roots, name: &str, vendor: &str) -> Option<Vec<u8>> {
    try_read(roots, name, vendor).ok().flatten()
}

/// Like [`read`], but distinguishes an unreadable variable from a missing one.
pub fn try_read(roots: &Roots, name: &str, vendor: &str) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path(roots, name, vendor)) {
        Ok(bytes) => Ok(bytes.get(4..).map(<[u8]>::to_vec)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// The names of a vendor's variables.
pub fn names(roots: &Roots, vendor: &str) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(roots.sys.join(DIRECTORY)).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("UEFI variables are unavailable: {error}"),
        )
    })?;
    let suffix = format!("-{vendor}");
    let mut names = Vec::new();
    for entry in entries {
        let file = entry?.file_name();
        names.extend(
            file.to_string_lossy()
                .strip_suffix(&suffix)
                .map(str::to_owned),
        );
    }
    Ok(names)
}

/// Sets a persistent variable. An unchanged value is not rewritten, to limit flash wear.
pub fn write(roots: &Roots, name: &str, vendor: &str, value: &[u8]) -> io::Result<()> {
    if read(roots, name, vendor).as_deref() == Some(value) {
        return Ok(());
    }
    // Linux makes the variables immutable that the UEFI specification does not define.
    if let Ok(file) = File::open(path(roots, name, vendor))
        && ioctl_getflags(&file).is_ok_and(|flags| flags.contains(IFlags::IMMUTABLE))
    {
        ioctl_setflags(&file, IFlags::empty())?;
    }
    // Each write(2) replaces the whole variable, so attributes and value go in one call.
    let bytes = [&PERSISTENT.to_le_bytes()[..], value].concat();
    let mut options = File::options();
    options.write(true).create(true).truncate(false);
    options.open(path(roots, name, vendor))?.write_all(&bytes)
}

fn path(roots: &Roots, name: &str, vendor: &str) -> PathBuf {
    roots.sys.join(DIRECTORY).join(format!("{name}-{vendor}"))
}

/// A variable that holds UTF-16 text, up to its NUL.
pub fn read_text(roots: &Roots, name: &str, vendor: &str) -> Option<String> {
    let units: Vec<u16> = read(roots, name, vendor)?
        .chunks_exact(2)
        .map(|pair| u16::from_le_bytes([pair[0], pair[1]]))
        .take_while(|unit| *unit != 0)
        .collect();
    String::from_utf16(&units).ok()
}
