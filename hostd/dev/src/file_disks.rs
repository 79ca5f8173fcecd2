//! Runs the real Ceph of the image on files, for tests of the replicated pool.
//!
//! A cluster does so if its directory has a link `engines` to the engines' root in `dist/`. Each
//! directory in a host's `disks` is a disk. Volumes are still simulated: mapping one needs root.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::hosts::DiskInfo;
use api::pools::HostDisk;
use api::pools::replicated::DISK_BYTES_MIN;
use api::units::Mib;
use hostd::storage::replicated::platform::{OpenDisk, Platform};
use hostd::storage::replicated::{DiskError, label};
use hostd_state::records::pools::replicated::{DiskPhase, DiskRecord, data_bytes};
use hostd_state::transitions::pools::replicated::recovery::{FoundDisk, Label};
use hostd_sys::service::Service;

/// The disks of a development host.
#[derive(Debug)]
pub struct FileDisks {
    engines: PathBuf,
    disks: PathBuf,
    run: PathBuf,
}

fn read_label(disk: &Path) -> Option<Label> {
    label::read(&File::open(disk.join("label")).ok()?).ok()?
}

impl FileDisks {
    /// The disks of the host with this directory, if it runs Ceph.
    pub fn of(host: &Path) -> Option<Self> {
        Some(Self {
            engines: host.with_file_name("engines").canonicalize().ok()?,
            disks: host.join("disks"),
            run: host.join("run"),
        })
    }

    fn all(&self) -> impl Iterator<Item = (String, PathBuf)> {
        let entries = fs::read_dir(&self.disks).into_iter().flatten().flatten();
        entries.map(|it| (it.file_name().to_string_lossy().into_owned(), it.path()))
    }

    fn find(&self, disk: &DiskRecord) -> Option<PathBuf> {
        let mut paths = self.all().map(|(_, path)| path);
        paths.find(|path| read_label(path).is_some_and(|it| it.disk == disk.id))
    }

    pub(crate) fn list(&self) -> Vec<HostDisk> {
        let describe = |(name, path): (String, PathBuf)| {
            let blank = !path.join("label").exists();
            HostDisk {
                id: Some(name.clone()),
                unusable: None,
                disk: DiskInfo {
                    name,
                    size_bytes: DISK_BYTES_MIN,
                    model: "File".to_owned(),
                    content: if blank { "blank" } else { "data" }.to_owned(),
                    blank,
                    ..DiskInfo::default()
                },
            }
        };
        self.all().map(describe).collect()
    }
}

impl Platform for FileDisks {
    fn run_dir(&self) -> &Path {
        &self.run
    }

    fn command(&self, program: &str) -> io::Result<Command> {
        let path = |file: &str| self.engines.join(file);
        let mut command = Command::new(path("lib64/ld-linux-x86-64.so.2"));
        command
            .arg("--library-path")
            .arg(path("lib/x86_64-linux-gnu"))
            .arg(path("usr/bin").join(program))
            .env("CEPH_LIB", path("usr/lib/x86_64-linux-gnu/rados-classes"))
            .env("PYTHONHOME", path("usr"))
            .env("LC_ALL", "C");
        Ok(command)
    }

    /// An ordinary directory, in which tests can read the limit.
    fn cgroup(&self) -> Option<PathBuf> {
        Some(self.run.with_file_name("cgroup").join("storage"))
    }

    fn spawn(&self, service: &Service, command: Command, _: &str, _: Mib) -> io::Result<()> {
        service.spawn(command).map(drop)
    }

    fn exited(&self, _: &str) {}

    fn found_disks(&self) -> Vec<FoundDisk> {
        let found = |(disk, path): (String, PathBuf)| {
            read_label(&path).map(|label| FoundDisk {
                disk,
                label,
                is_locked: false,
            })
        };
        self.all().filter_map(found).collect()
    }

    fn open(
        &self,
        disk: &DiskRecord,
        label: &Label,
        folder: &Path,
    ) -> Result<Option<OpenDisk>, DiskError> {
        let new = self.disks.join(&disk.disk);
        if disk.phase == DiskPhase::Adding && self.find(disk).is_none() && new.exists() {
            fs::create_dir(new.join("files"))?;
            File::create(new.join("data"))?.set_len(data_bytes(disk.size_bytes))?;
            let device = File::create_new(new.join("label"))?;
            device.set_len(1 << 20)?;
            label::write(&device, label)?;
        }
        let Some(path) = self.find(disk) else {
            return Ok(None);
        };
        let files = folder.join("files");
        if !files.is_symlink() {
            symlink(path.join("files"), &files)?;
        }
        Ok(Some(OpenDisk {
            device: path.join("label"),
            data: path.join("data"),
            folder: files.clone(),
            inner_folder: files,
        }))
    }

    fn close(&self, folder: &Path) -> io::Result<()> {
        fs::remove_dir_all(folder)
    }

    fn erase(&self, disk: &DiskRecord) -> io::Result<()> {
        self.find(disk).map_or(Ok(()), |path| {
            fs::remove_dir_all(&path).and_then(|()| fs::create_dir(path))
        })
    }
}
