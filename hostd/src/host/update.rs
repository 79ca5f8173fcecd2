//! The slots on the ESP: what the boot loader starts next, and telling it that what we run is good.
//!
//! systemd-boot counts in the file name (`name+LEFT-DONE.efi`): each start takes one from LEFT, at zero it takes the
//! older slot. A healthy daemon renames its own file to `name.efi` and the counting ends ("Automatic Boot
//! Assessment" of the boot loader specification).
//!
//! ```text
//! update:  all slots but the booted and the running one off · new version as `next.part` · read back · renamed to `name+3.efi`
//! ```
//! The version that runs is never touched, so a power cut at any moment leaves a machine that starts it.

use std::cmp::Ordering;
use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use boot_trust::authenticode::{self, SignatureError, Verified};
use boot_trust::luks::LuksError;
use rustix::fs::Advice;

use super::discover::Install;
use super::filesystems::FilesystemError;
use super::read_at::Device;
use super::trust::Trust;
use super::uki::Uki;
use super::{Roots, efivars, programs, version};
use crate::boot::slots::Esp;

/// Where slots are on the ESP.
pub const SLOTS: &str = "EFI/Linux";
/// Tries the boot loader gives a new slot before it leaves it.
const TRIES: u32 = 3;
/// A slot that is being written: the boot loader does not see it.
const PART: &str = "next.part";
/// The vendor of the Secure Boot variable `db`.
pub(crate) const SECURITY_DATABASE: &str = "d719b2cb-3d3a-4596-a3bc-dad00e67656f";
/// Bytes compared at once.
const CHUNK: usize = 1 << 20;

/// Where PID 1 looks.
const TOLD_INIT: (&str, &str) = ("/run/limiquantix", "blessed");

/// What became of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Blessed {
    /// The boot loader does not count this boot (already good, or no boot loader).
    NotCounted,
    /// Renamed to this.
    Now(String),
    /// Somebody had renamed it already.
    Already(String),
}

/// The slot could not be marked as good.
#[derive(Debug, thiserror::Error)]
pub enum BlessError {
    /// The variable does not look like the path of a counted file.
    #[error("LoaderBootCountPath is `{0}`, which is not the path of a counted UKI")]
    Path(String),
    /// Neither the counted nor the plain file is there.
    #[error("neither `{0}` nor its uncounted name is on the ESP")]
    Missing(String),
    /// The ESP could not be mounted.
    #[error(transparent)]
    Mount(#[from] FilesystemError),
    /// Renaming failed.
    #[error("could not rename `{0}`")]
    Rename(String, #[source] std::io::Error),
}

/// Whether a live update is on trial, or the boot loader counted this boot and [`bless`] has not
/// succeeded yet.
pub(crate) fn is_on_trial(roots: &Roots) -> bool {
    programs::is_on_trial()
        || (!Path::new(TOLD_INIT.0).join(TOLD_INIT.1).exists()
            && efivars::read(roots, "LoaderBootCountPath", efivars::LOADER).is_some())
}

/// Marks the slot we run from as good. Call it once the daemon is healthy; safe to repeat.
pub fn bless(roots: &Roots, install: &Install) -> Result<Blessed, BlessError> {
    let Some(path) = efivars::read_text(roots, "LoaderBootCountPath", efivars::LOADER) else {
        return Ok(Blessed::NotCounted);
    };
    let esp = Esp::writable(install)?;
    let blessed = bless_in(esp.path(), &path)?;
    // PID 1 restarts a machine on trial whose daemon keeps dying; from now on it is not on trial.
    let told = std::fs::create_dir_all(TOLD_INIT.0)
        .and_then(|()| std::fs::write(Path::new(TOLD_INIT.0).join(TOLD_INIT.1), ""));
    if let Err(error) = told {
        tracing::warn!(%error, "could not tell init that this slot is good");
    }
    Ok(blessed)
}

/// The part that needs no mount.
fn bless_in(esp: &Path, counted: &str) -> Result<Blessed, BlessError> {
    let relative = counted.trim_start_matches('\\').replace('\\', "/");
    let file = PathBuf::from(&relative);
    let plain = file
        .file_name()
        .and_then(|name| uncounted(name.to_str()?))
        .filter(|_| {
            file.components()
                .all(|c| matches!(c, std::path::Component::Normal(_)))
        })
        .ok_or_else(|| BlessError::Path(counted.to_owned()))?;
    let folder = esp.join(file.parent().unwrap_or(Path::new("")));
    let to = folder.join(&plain);
    // The variable still holds the name this boot began with; a second call finds the rename done.
    let from = esp.join(&file);
    if !from.exists() {
        return match to.exists() {
            true => Ok(Blessed::Already(plain)),
            false => Err(BlessError::Missing(relative)),
        };
    }
    let failed = |source| BlessError::Rename(relative.clone(), source);
    std::fs::rename(&from, &to).map_err(failed)?;
    // vfat's rename is not atomic against power cuts: make the window as short as it can be.
    let folder = std::fs::File::open(&folder).map_err(failed)?;
    rustix::fs::syncfs(&folder).map_err(|errno| failed(errno.into()))?;
    Ok(Blessed::Now(plain))
}

/// `x+2-1.efi` → `x.efi`; `None` when it is not a counted name.
fn uncounted(name: &str) -> Option<String> {
    let stem = name.strip_suffix(".efi")?;
    let (base, count) = stem.rsplit_once('+')?;
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let good = match count.split_once('-') {
        Some((left, done)) => digits(left) && digits(done),
        None => digits(count),
    };
    (good && !base.is_empty()).then(|| format!("{base}.efi"))
}

/// The file of a version that was never started.
pub fn slot(version: &str) -> String {
    format!("limiquantix_{version}+{TRIES}.efi")
}

/// Another version was not written; the one that runs is started as before.
#[derive(Debug, thiserror::Error)]
pub enum UpdateError {
    /// Something else.
    #[error("not a limiquantix update file (expected a file such as `limiquantix.efi`)")]
    NotOurs,
    /// Its end is missing.
    #[error("the file is truncated: found {has} of {len} bytes")]
    CutOff {
        /// What came.
        has: u64,
        /// What it would have.
        len: u64,
    },
    /// The boot loader would not start it.
    #[error("version {next} is not newer than the running version {running}")]
    NotNewer {
        /// What came.
        next: String,
        /// What runs.
        running: String,
    },
    /// What runs was not started from there.
    #[error("the running version {0} is not on this host's disk")]
    NotFromDisk(String),
    /// There would be no version that is known to be good.
    #[error("the running version {0} is still on trial")]
    OnTrial(String),
    /// The ESP could not be mounted.
    #[error(transparent)]
    Mount(#[from] FilesystemError),
    /// Reading or writing failed.
    #[error("could not write the new version")]
    Io(#[from] io::Error),
    /// The medium has something else than what was written.
    #[error("verification failed: the data read back differs from the data written")]
    Differs,
    /// The signature is missing, invalid or foreign.
    #[error(transparent)]
    Signature(#[from] SignatureError),
    /// The firmware would refuse to boot the image.
    #[error("the image's certificate authority is not enrolled for Secure Boot on this host")]
    NotEnrolled,
    /// The firmware's `dbx` names the image, its signer or the signer's issuer.
    #[error("the image or its certificate is revoked for Secure Boot on this host")]
    Revoked,
    /// The new version could not have unlocked the state partition.
    #[error("could not seal the state partition's key to the new version")]
    Seal(#[source] LuksError),
}

/// Writes another version beside the one that runs, for the boot loader to start it next. Gives its name. If it is the one that runs, nothing is
/// written.
///
/// # Errors
/// See [`UpdateError`].
pub fn write(install: &Install, running: &str, file: &Path) -> Result<String, UpdateError> {
    write_with(install, running, running, file, |_, _| Ok(()))
}

/// Like [`write`], but calls `prepare` with the verified version before that version is written.
/// After a live update, only `booted` is known to boot, and perhaps only `running` can read the
/// state, so both are kept.
pub(crate) fn write_with(
    install: &Install,
    booted: &str,
    running: &str,
    file: &Path,
    prepare: impl FnOnce(&str, &Verified) -> Result<(), UpdateError>,
) -> Result<String, UpdateError> {
    let roots = Roots::default();
    let next = newer(running, file)?;
    let verified = verify(&roots, file)?;
    if is_on_trial(&roots) {
        return Err(UpdateError::OnTrial(running.to_owned()));
    }
    if next == running {
        return Ok(next);
    }
    let esp = Esp::repaired(install)?;
    esp.slots(booted)?.restore_running_name()?;
    write_in(
        &esp.path().join(SLOTS),
        booted,
        running,
        &next,
        file,
        |next| prepare(next, &verified),
    )?;
    Ok(next)
}

pub(crate) fn verify(roots: &Roots, file: &Path) -> Result<Verified, UpdateError> {
    let trusted = crate::boot::trusted_keys()?;
    let verified = authenticode::verify_with_digest(&mut File::open(file)?, &trusted)?;
    if Trust::of_machine(roots).secure_boot {
        check_databases(roots, &verified)?;
    }
    Ok(verified)
}

/// Refuses an image that Secure Boot would not start. An unreadable database blocks nothing,
/// because the firmware makes the binding check.
pub(crate) fn check_databases(roots: &Roots, image: &Verified) -> Result<(), UpdateError> {
    let db = efivars::read(roots, "db", SECURITY_DATABASE);
    if let Some(db) = &db
        && !image.signer.issuer_is_in(db)
        && !boot_trust::pkcs7::contains(db, &image.digest)
    {
        return Err(UpdateError::NotEnrolled);
    }
    let db = db.unwrap_or_default();
    let dbx = efivars::read(roots, "dbx", SECURITY_DATABASE).unwrap_or_default();
    if image.signer.is_revoked(&image.digest, &db, &dbx) {
        return Err(UpdateError::Revoked);
    }
    Ok(())
}

/// The version that a file has, if it is none that would not be started.
pub(crate) fn newer(running: &str, file: &Path) -> Result<String, UpdateError> {
    let device = Device::open(file)?;
    let uki = Uki::of(&device).ok_or(UpdateError::NotOurs)?;
    let has = super::read_at::ReadAt::len(&device);
    if has < uki.len {
        return Err(UpdateError::CutOff { has, len: uki.len });
    }
    match version::compare(&uki.version, running) {
        Ordering::Greater | Ordering::Equal => Ok(uki.version),
        Ordering::Less => Err(UpdateError::NotNewer {
            next: uki.version,
            running: running.to_owned(),
        }),
    }
}

/// The part that needs no mount.
fn write_in(
    slots: &Path,
    booted: &str,
    running: &str,
    next: &str,
    file: &Path,
    prepare: impl FnOnce(&str) -> Result<(), UpdateError>,
) -> Result<(), UpdateError> {
    let mut others = Vec::new();
    let mut runs = None;
    for entry in slots.read_dir()? {
        let path = entry?.path();
        let its = Device::open(&path).ok().and_then(|file| Uki::of(&file));
        match its {
            Some(uki) if uki.version == booted => {
                runs = path
                    .file_name()
                    .and_then(|name| name.to_str())
                    .map(uncounted)
            }
            Some(uki) if uki.version == running => {}
            _ => others.push(path),
        }
    }
    match runs {
        None => return Err(UpdateError::NotFromDisk(booted.to_owned())),
        Some(Some(_)) => return Err(UpdateError::OnTrial(booted.to_owned())),
        Some(None) => {}
    }
    for other in others {
        std::fs::remove_file(other)?;
    }
    // The old directory entries must be gone before their clusters are reused.
    rustix::fs::syncfs(File::open(slots)?).map_err(io::Error::from)?;
    prepare(next)?;
    let part = slots.join(PART);
    copy(file, &part)?;
    if !are_equal(file, &part)? {
        return Err(UpdateError::Differs);
    }
    std::fs::rename(&part, slots.join(slot(next)))?;
    rustix::fs::syncfs(File::open(slots)?).map_err(io::Error::from)?;
    Ok(())
}

/// Copies a file onto the medium, and has the next reader read it from there.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut from = File::open(from)?;
    let mut to = File::create(to)?;
    io::copy(&mut from, &mut to)?;
    to.flush()?;
    to.sync_all()?;
    rustix::fs::fadvise(&to, 0, None, Advice::DontNeed)?;
    Ok(())
}

fn are_equal(left: &Path, right: &Path) -> io::Result<bool> {
    let (mut left, mut right) = (File::open(left)?, File::open(right)?);
    if left.metadata()?.len() != right.metadata()?.len() {
        return Ok(false);
    }
    let (mut expected, mut found) = (vec![0_u8; CHUNK], vec![0_u8; CHUNK]);
    loop {
        let len = left.read(&mut expected)?;
        if len == 0 {
            return Ok(true);
        }
        right.read_exact(&mut found[..len])?;
        if expected[..len] != found[..len] {
            return Ok(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::host::uki;

    #[test]
    fn only_a_counted_name_loses_its_count() {
        assert_eq!(
            uncounted("limiquantix_0.1.0+2-1.efi").as_deref(),
            Some("limiquantix_0.1.0.efi")
        );
        assert_eq!(
            uncounted("limiquantix_0.1.0+3.efi").as_deref(),
            Some("limiquantix_0.1.0.efi")
        );
        for other in [
            "limiquantix_0.1.0.efi",
            "a+b.efi",
            "a+2-.efi",
            "+3.efi",
            "a+3",
        ] {
            assert_eq!(uncounted(other), None, "{other}");
        }
    }

    #[test]
    fn a_healthy_boot_is_blessed_once() {
        let esp = tempfile::tempdir().unwrap();
        let linux = esp.path().join("EFI/Linux");
        std::fs::create_dir_all(&linux).unwrap();
        std::fs::write(linux.join("l_1+2-1.efi"), "uki").unwrap();
        let path = "\\EFI\\Linux\\l_1+2-1.efi";
        assert_eq!(
            bless_in(esp.path(), path).unwrap(),
            Blessed::Now("l_1.efi".into())
        );
        assert_eq!(
            bless_in(esp.path(), path).unwrap(),
            Blessed::Already("l_1.efi".into())
        );
        std::fs::remove_file(linux.join("l_1.efi")).unwrap();
        assert!(matches!(
            bless_in(esp.path(), path),
            Err(BlessError::Missing(_))
        ));
        assert!(matches!(
            bless_in(esp.path(), "\\..\\x+1.efi"),
            Err(BlessError::Path(_))
        ));
    }

    /// An ESP with these slots, and a file that came.
    fn slots(names: &[(&str, &str)]) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        for (name, version) in names {
            std::fs::write(folder.path().join(name), uki::fake(version, 3000)).unwrap();
        }
        folder
    }

    fn names(slots: &Path) -> Vec<String> {
        let entries = slots.read_dir().unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        let mut names: Vec<String> = names.collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn a_new_version_takes_the_place_of_all_but_the_running_one() {
        let slots = slots(&[("l_1.efi", "1"), ("l_2.efi", "2"), ("l_3+0-3.efi", "3")]);
        std::fs::write(slots.path().join(PART), "half").unwrap();
        let came = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(came.path(), uki::fake("4", 5_000_000)).unwrap();
        let next = newer("2", came.path()).unwrap();
        write_in(slots.path(), "2", "2", &next, came.path(), |_| Ok(())).unwrap();
        assert_eq!(names(slots.path()), ["l_2.efi", "limiquantix_4+3.efi"]);
        let written = std::fs::read(slots.path().join("limiquantix_4+3.efi")).unwrap();
        assert!(written == uki::fake("4", 5_000_000));
    }

    #[test]
    fn the_read_back_detects_a_changed_byte_and_a_changed_length() {
        let dir = tempfile::tempdir().unwrap();
        let (source, written) = (dir.path().join("source"), dir.path().join("written"));
        let start = "x".repeat(CHUNK);
        std::fs::write(&source, format!("{start}ab")).unwrap();
        for end in ["ab", "ac", "a", "abc"] {
            std::fs::write(&written, format!("{start}{end}")).unwrap();
            assert_eq!(are_equal(&source, &written).unwrap(), end == "ab", "{end}");
        }
    }

    #[test]
    fn an_image_is_accepted_by_its_digest_unless_it_is_revoked() {
        let sys = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(sys.path().join("firmware/efi/efivars")).unwrap();
        let roots = Roots {
            sys: sys.path().to_owned(),
            ..Roots::default()
        };
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::default()
            .self_signed(&key)
            .unwrap();
        let image = Verified {
            signer: boot_trust::pkcs7::Certificate::parse(certificate.der()).unwrap(),
            digest: [7; 32],
        };
        check_databases(&roots, &image).unwrap();
        for (digest, is_accepted) in [([8; 32], false), (image.digest, true)] {
            efivars::write(&roots, "db", SECURITY_DATABASE, &digest).unwrap();
            assert_eq!(check_databases(&roots, &image).is_ok(), is_accepted);
        }
        efivars::write(&roots, "dbx", SECURITY_DATABASE, &image.digest).unwrap();
        let refused = check_databases(&roots, &image);
        assert!(matches!(refused, Err(UpdateError::Revoked)));
    }

    #[test]
    fn after_live_updates_the_booted_and_the_running_version_stay() {
        let slots = slots(&[("l_1.efi", "1"), ("l_2+3.efi", "2"), ("l_3+3.efi", "3")]);
        let came = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(came.path(), uki::fake("4", 10)).unwrap();
        write_in(slots.path(), "1", "3", "4", came.path(), |_| Ok(())).unwrap();
        assert_eq!(
            names(slots.path()),
            ["l_1.efi", "l_3+3.efi", "limiquantix_4+3.efi"]
        );
    }

    #[test]
    fn nothing_is_touched_if_no_good_version_would_be_left() {
        let came = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(came.path(), uki::fake("4", 10)).unwrap();
        let trial = slots(&[("l_1.efi", "1"), ("l_2+2-1.efi", "2")]);
        let refused = write_in(trial.path(), "2", "2", "4", came.path(), |_| Ok(()));
        assert!(matches!(refused, Err(UpdateError::OnTrial(_))));
        assert_eq!(names(trial.path()), ["l_1.efi", "l_2+2-1.efi"]);
        // Started over the network, say.
        let refused = write_in(trial.path(), "3", "3", "4", came.path(), |_| Ok(()));
        assert!(matches!(refused, Err(UpdateError::NotFromDisk(_))));
        assert_eq!(names(trial.path()), ["l_1.efi", "l_2+2-1.efi"]);
    }

    #[test]
    fn only_a_whole_and_newer_version_is_taken() {
        let came = tempfile::NamedTempFile::new().unwrap();
        let try_with = |bytes: &[u8]| {
            std::fs::write(came.path(), bytes).unwrap();
            newer("2", came.path())
        };
        let whole = uki::fake("3", 1000);
        assert_eq!(try_with(&whole).unwrap(), "3");
        let cut = try_with(&whole[..whole.len() - 1]);
        assert!(matches!(cut, Err(UpdateError::CutOff { .. })));
        assert!(matches!(try_with(b"MZ"), Err(UpdateError::NotOurs)));
        assert_eq!(try_with(&uki::fake("2", 10)).unwrap(), "2");
        for old in ["1", "1.9", "2~rc1"] {
            let refused = try_with(&uki::fake(old, 10));
            assert!(
                matches!(refused, Err(UpdateError::NotNewer { .. })),
                "{old}"
            );
        }
    }
}
