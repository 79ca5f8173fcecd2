//! Finds the screen and the serial ports. Linux has only one serial console, but a BMC's
//! serial-over-LAN can be on any UART.

use std::fs;
use std::path::{Path, PathBuf};

use hostd_sys::text;
use rustix::fs::{Mode, OFlags};
use rustix::termios::{OptionalActions, tcgetattr, tcsetattr};
use tracing::warn;

const DEFAULT_BAUD: u32 = 115_200;

/// Returns all usable terminals, after setting the speed of those that the kernel does not use.
pub fn prepare(sys: &Path) -> Vec<PathBuf> {
    let usable = |(tty, baud): (PathBuf, u32)| match set_speed(&tty, baud) {
        Ok(()) => Some(tty),
        Err(error) => {
            warn!(tty = %tty.display(), %error, "could not configure the serial port");
            None
        }
    };
    let others = find(sys).into_iter().filter_map(usable);
    kernel_consoles(sys).into_iter().chain(others).collect()
}

/// The kernel also lists a serial console whose port does not exist.
fn kernel_consoles(sys: &Path) -> Vec<PathBuf> {
    text(sys.join("class/tty/console/active"))
        .split_whitespace()
        .filter(|name| text(sys.join(format!("class/tty/{name}/type"))) != "0")
        .map(|name| Path::new("/dev").join(if name == "tty0" { "tty1" } else { name }))
        .collect()
}

fn find(sys: &Path) -> Vec<(PathBuf, u32)> {
    let consoles = kernel_consoles(sys);
    let spcr = fs::read(sys.join("firmware/acpi/tables/SPCR")).unwrap_or_default();
    let mut ports = Vec::new();
    for entry in fs::read_dir(sys.join("class/tty"))
        .into_iter()
        .flatten()
        .flatten()
    {
        let name = entry.file_name();
        let (tty, read) = (Path::new("/dev").join(&name), |file| {
            text(entry.path().join(file))
        });
        // The driver registers ports that do not exist with type 0.
        if !name.as_encoded_bytes().starts_with(b"ttyS")
            || read("type") == "0"
            || consoles.contains(&tty)
        {
            continue;
        }
        let baud = ["port", "iomem_base"].into_iter().find_map(|file| {
            redirection_baud(
                &spcr,
                u64::from_str_radix(read(file).strip_prefix("0x")?, 16).ok()?,
            )
        });
        ports.push((tty, baud.unwrap_or(DEFAULT_BAUD)));
    }
    ports.sort();
    ports
}

/// The speed in the ACPI Serial Port Console Redirection table, if the table names `address`.
fn redirection_baud(spcr: &[u8], address: u64) -> Option<u32> {
    if address == 0 || spcr.get(44..52)? != address.to_le_bytes() {
        return None;
    }
    match spcr.get(58)? {
        3 => Some(9600),
        4 => Some(19_200),
        6 => Some(57_600),
        7 => Some(115_200),
        _ => None,
    }
}

/// The setting persists after the port is closed.
fn set_speed(tty: &Path, baud: u32) -> rustix::io::Result<()> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let port = rustix::fs::open(tty, flags, Mode::empty())?;
    let mut settings = tcgetattr(&port)?;
    settings.set_speed(baud)?;
    tcsetattr(&port, OptionalActions::Now, &settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_ports_are_found_with_the_speed_that_the_firmware_uses() {
        let sys = tempfile::tempdir().unwrap();
        let write = |path: &str, content: &[u8]| {
            let path = sys.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, content).unwrap();
        };
        write("class/tty/console/active", b"tty0 ttyS0");
        for (number, kind) in [b"4", b"4", b"4", b"0"].iter().enumerate() {
            write(&format!("class/tty/ttyS{number}/type"), *kind);
        }
        write("class/tty/ttyS1/port", b"0x2F8\n");
        let mut spcr = [0; 80];
        (spcr[44], spcr[45], spcr[58]) = (0xf8, 0x02, 6);
        write("firmware/acpi/tables/SPCR", &spcr);
        assert_eq!(
            find(sys.path()),
            [
                ("/dev/ttyS1".into(), 57_600),
                ("/dev/ttyS2".into(), 115_200)
            ]
        );
        assert!((0..59).all(|len| redirection_baud(&spcr[..len], 0x2f8).is_none()));
        write("class/tty/ttyS0/type", b"0");
        assert_eq!(kernel_consoles(sys.path()), [Path::new("/dev/tty1")]);
    }
}
