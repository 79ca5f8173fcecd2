//! A CD with Debian's network installer, and the local mirror that it installs from.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, ensure};
use image::base::mirror::Mirrors;
use image::tool::{run, tool};
use testbed::artifacts::{cache, unpacked};
use testbed::media;
use testbed::network::GUEST;

use super::{HOSTNAME, PASSWORD};

const SUITE: &str = "trixie";
const PACKAGE: &str = "debian-installer-13-netboot-amd64";
const INSTALLER: &str = "usr/lib/debian-installer/images/13/amd64/text/debian-installer/amd64";

/// Serves the files of this machine's Debian mirror. Packages are downloaded once, and indexes
/// once per test, unless the cache has a replacement.
#[derive(Clone)]
pub struct Mirror {
    folder: PathBuf,
    pub port: u16,
}

impl Mirror {
    pub fn start(folder: PathBuf) -> Result<Self> {
        fs::create_dir_all(&folder)?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = listener.local_addr()?.port();
        let mirror = Self { folder, port };
        let server = mirror.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = server.clone();
                thread::spawn(move || server.answer(stream));
            }
        });
        Ok(mirror)
    }

    fn answer(&self, mut stream: TcpStream) -> Result<()> {
        let lines = BufReader::new(&stream).lines().map_while(io::Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let path = head.first().and_then(|line| line.split(' ').nth(1));
        let headers = "Connection: close\r\nContent-Length:";
        match self.file(path.context("no request")?) {
            Ok(file) => {
                let length = file.metadata()?.len();
                write!(stream, "HTTP/1.1 200 OK\r\n{headers} {length}\r\n\r\n")?;
                io::copy(&mut File::open(file)?, &mut stream)?;
            }
            Err(_) => write!(stream, "HTTP/1.1 404 Not Found\r\n{headers} 0\r\n\r\n")?,
        }
        Ok(())
    }

    fn file(&self, path: &str) -> Result<PathBuf> {
        let path = path.trim_start_matches('/');
        ensure!(!path.contains(".."), "`{path}` leaves the mirror");
        let cached = cache().join("debian-mirror").join(path);
        let file = match path.starts_with("pool/") || cached.is_file() {
            true => cached,
            false => self.folder.join(path),
        };
        if !file.is_file() {
            let folder = file.parent().context("no folder")?;
            fs::create_dir_all(folder)?;
            let partial = tempfile::NamedTempFile::new_in(folder)?;
            run(tool("curl")
                .args(["-qfsSLg", "--retry", "3", "-o"])
                .arg(partial.path())
                .arg(format!("{}/{path}", Mirrors::of_this_host().debian)))?;
            partial.persist(&file)?;
        }
        Ok(file)
    }

    /// Writes the CD. The VM reaches this mirror at `address`.
    pub fn write_cd(&self, iso: &Path, address: &str) -> Result<()> {
        let preseed = include_str!("preseed.cfg")
            .replace("@MIRROR@", address)
            .replace("@SUITE@", SUITE)
            .replace("@PASSWORD@", PASSWORD);
        fs::write(self.folder.join("preseed.cfg"), preseed)?;

        let index = self.file(&format!("dists/{SUITE}/main/binary-amd64/Packages.xz"))?;
        let index = String::from_utf8(run(tool("xz").arg("-dc").arg(index))?)?;
        let mut files = index.lines().filter_map(|it| it.strip_prefix("Filename: "));
        let package = files.find(|it| it.contains(&format!("/{PACKAGE}_")));
        let package = self.file(package.context("the mirror has no installer")?)?;
        let work = tempfile::tempdir_in(&self.folder)?;
        let (contents, cd) = (work.path().join("package"), work.path().join("cd"));
        run(tool("dpkg-deb").arg("-x").args([&package, &contents]))?;
        for folder in [".disk", "boot/grub"] {
            fs::create_dir_all(cd.join(folder))?;
        }
        for name in ["linux", "initrd.gz"] {
            fs::copy(contents.join(INSTALLER).join(name), cd.join(name))?;
        }
        // Debian's GRUB for CDs finds its medium by this file.
        fs::write(cd.join(".disk/info"), "Debian installer")?;
        let menu = format!(
            "set timeout=0\nmenuentry Install {{\n\
             linux /linux DEBIAN_FRONTEND=text TERM=dumb priority=critical locale=C.UTF-8 \
             language=en country=US keymap=us hostname={HOSTNAME} domain=test \
             netcfg/disable_autoconfig=true netcfg/confirm_static=true \
             netcfg/get_ipaddress={GUEST} netcfg/get_netmask=255.255.255.0 \
             netcfg/get_gateway=none netcfg/get_nameservers=127.0.0.1 \
             url=http://{address}/preseed.cfg --- quiet no_timer_check console=ttyS0\n\
             initrd /initrd.gz\n}}\n"
        );
        fs::write(cd.join("boot/grub/grub.cfg"), menu)?;
        write_loaders(&cd.join("efi.img"))?;
        run(tool("xorriso")
            .args(["-as", "mkisofs", "-quiet", "-r"])
            .args(["-e", "efi.img", "-no-emul-boot", "-o"])
            .args([iso, &cd]))
        .map(drop)
    }
}

/// Writes the file system that the firmware boots, with Debian's signed shim and GRUB.
fn write_loaders(image: &Path) -> Result<()> {
    media::blank(image, 8 << 20)?;
    run(tool("mkfs.vfat").arg(image))?;
    let mtools = |name| {
        let mut command = tool(name);
        command.arg("-i").arg(image);
        command
    };
    run(mtools("mmd").args(["::EFI", "::EFI/BOOT"]))?;
    for (from, to) in [
        ("shim/shimx64.efi.signed", "BOOTX64.EFI"),
        ("grub/x86_64-efi-signed/gcdx64.efi.signed", "grubx64.efi"),
    ] {
        let file = unpacked(&format!("usr/lib/{from}")).with_context(|| format!("no {from}"))?;
        run(mtools("mcopy").arg(file).arg(format!("::EFI/BOOT/{to}")))?;
    }
    Ok(())
}
