//! The storage server's view: it copies directories, and searches them for the guest's marks.
//! Nothing here knows the product's file names or formats.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use hostd_testing::retry;

use crate::guest::BLOCK_BYTES;
use crate::lab::LUN;
use crate::run::Run;

/// A copy of a directory. Subdirectories have no contents.
#[derive(Clone, Default, PartialEq)]
pub struct Tree(BTreeMap<PathBuf, Option<Vec<u8>>>);

impl Tree {
    pub fn read(root: &Path) -> Result<Self> {
        let (mut tree, mut paths) = (Self::default(), vec![root.to_owned()]);
        while let Some(path) = paths.pop() {
            let name = path.strip_prefix(root)?.to_owned();
            if path.is_dir() {
                let entries = unless_gone(fs::read_dir(&path))?.into_iter().flatten();
                paths.extend(entries.flatten().map(|it| it.path()));
                tree.0.insert(name, None);
            } else if let Some(bytes) = unless_gone(fs::read(&path))? {
                tree.0.insert(name, Some(bytes));
            }
        }
        ensure!(!tree.0.is_empty(), "{} does not exist", root.display());
        Ok(tree)
    }

    /// Overwrites files in place, so that a process which has them open sees the old data.
    pub fn write(&self, root: &Path) -> Result<()> {
        fs::create_dir_all(root)?;
        let current = Self::read(root)?.0;
        for (name, contents) in self.0.iter().filter(|it| current.get(it.0) != Some(it.1)) {
            let path = root.join(name);
            let written = match contents {
                None => fs::create_dir_all(&path),
                Some(bytes) => overwrite(&path, bytes),
            };
            written.with_context(|| format!("writing {}", path.display()))?;
        }
        for (name, contents) in current.iter().filter(|it| !self.0.contains_key(it.0)) {
            unless_gone(match contents {
                None => fs::remove_dir_all(root.join(name)),
                Some(_) => fs::remove_file(root.join(name)),
            })?;
        }
        Ok(())
    }

    pub fn marks(&self) -> BTreeSet<String> {
        let files = self.0.values().flatten();
        (files.flat_map(|it| it.chunks(BLOCK_BYTES)))
            .filter_map(|it| str::from_utf8(&it[..it.len().min(64)]).ok())
            .filter(|it| it.starts_with(char::is_alphabetic) && it.contains(" step "))
            .map(|it| it.trim_end().to_owned())
            .collect()
    }
}

fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = (File::options().write(true).create(true).truncate(false)).open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)
}

/// The hosts are running, so their temporary files come and go.
fn unless_gone<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

impl Run<'_> {
    pub fn pool_path(&self, pool: &str) -> PathBuf {
        self.lab
            .path("exports")
            .join(match (pool, self.lab.storage) {
                ("@p1", "lun") => format!("datastores/{LUN}"),
                _ => self.lab.apis[0].id(pool).to_owned(),
            })
    }

    /// The marks in the shared pools of `main`.
    pub fn stored_marks(&self) -> Result<BTreeSet<String>> {
        let [first, second] = ["@p1", "@p2"].map(|it| Tree::read(&self.pool_path(it)));
        Ok(&first?.marks() | &second?.marks())
    }

    /// Hosts store a VM's definition shortly after a change, without a task.
    pub async fn await_quiet_pools(&self) -> Result<()> {
        let read = |pool| Tree::read(&self.pool_path(pool));
        retry(async || {
            let before = (read("@p1")?, read("@p2")?);
            tokio::time::sleep(Duration::from_secs(1)).await;
            ensure!(before == (read("@p1")?, read("@p2")?), "idle pools change");
            Ok(())
        })
        .await
    }

    /// The first invariant, also for data that no volume shows.
    pub fn check_kept(&mut self) -> Result<()> {
        if !self.kept.is_empty() {
            let gone = &self.kept - &self.stored_marks()?;
            if !gone.is_empty() {
                (self.outcome).add("storage", format!("nobody asked to delete {gone:?}"));
            }
        }
        Ok(())
    }
}
