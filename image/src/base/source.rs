//! Downloads and unpacks pinned Debian source packages.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::mirror::Mirrors;
use super::packages::download;
use crate::tool::{run, tool};

/// A source package in Debian's main archive. snapshot.debian.org keeps superseded versions.
#[derive(Clone, Copy, Debug)]
pub struct SourcePackage {
    /// The directory on a mirror, such as `pool/main/q/qemu`.
    pub pool: &'static str,
    /// The file name and SHA-256 of the upstream archive.
    pub original: (&'static str, &'static str),
    /// The same for Debian's changes, if the build needs them.
    pub debian: Option<(&'static str, &'static str)>,
}

impl SourcePackage {
    /// Downloads the archives, unpacks them into the new directory `source`, and applies Debian's
    /// patches.
    pub fn unpack(&self, source: &Path) -> Result<()> {
        fs::create_dir(source).with_context(|| format!("creating {}", source.display()))?;
        self.extract(self.original, 1, source)?;
        let Some(debian) = self.debian else {
            return Ok(());
        };
        self.extract(debian, 0, source)?;
        let patches = Path::new("debian/patches");
        let series = fs::read_to_string(source.join(patches).join("series"))
            .context("reading Debian's list of patches")?;
        let names = (series.lines()).filter_map(|line| line.split_whitespace().next());
        for name in names.filter(|name| !name.starts_with('#')) {
            run(tool("patch")
                .args(["--quiet", "-p1", "-i"])
                .arg(patches.join(name))
                .current_dir(source))?;
        }
        Ok(())
    }

    fn extract(&self, (name, sha256): (&str, &str), strip: u8, source: &Path) -> Result<()> {
        let mirror = Mirrors::of_this_host().debian;
        let address = format!("{mirror}/{}/{}", self.pool, name.replace('+', "%2b"));
        let work = tempfile::tempdir_in(source)?;
        let file = work.path().join(name);
        eprintln!("fetching {name}");
        download(name, &address, sha256, &file)?;
        run(tool("tar")
            .args(["--no-same-owner", "-xf"])
            .arg(&file)
            .arg(format!("--strip-components={strip}"))
            .arg("-C")
            .arg(source))
        .map(drop)
    }
}
