//! Recovers keys from the media with the exported key file, and searches for them in plain.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use api::ErrorCode;
use api::client::Client;
use api::encryption::KeyFile;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{from_value, json};
use testbed::expect::refused;
use testbed::lab::hexadecimal;
use testbed::verifier::format::SECTOR;
use testbed::verifier::{pattern, stamp};
use vmm::crypt::Key;

use super::fixture::{Fixture, Storage};
use super::guest::{Guest, MARKED};
use super::hosts::power_on;
use super::search::{describe, find, find_any};
use crate::failover::witness::WITNESS;
use crate::shared_lun::fixture::poll;
use crate::steps::save_logs;

/// What the administrator has exported.
pub struct ClusterKeys {
    file: KeyFile,
    current: String,
}

impl ClusterKeys {
    /// Also checks that nothing can be encrypted before the export.
    pub async fn set_up(api: &Client) -> Result<Self> {
        // A new cluster may not have raised its level yet.
        let create = async || Ok(api.cluster_key_create().await?);
        poll("a cluster key is created", create).await?;
        let early = from_value(json!({"name": "early", "size": 8, "encrypted": true}))?;
        refused(
            api.volume_create(&early).await.map(drop),
            ErrorCode::NotReady,
        )?;
        Self::activate(api).await
    }

    async fn activate(api: &Client) -> Result<Self> {
        let file = api.cluster_key_export().await?;
        let current = api.cluster_key_import(&file).await?.current_key;
        let current = current.context("no current key")?;
        Ok(Self { file, current })
    }

    /// Each key in hexadecimal, by its ID.
    fn all(&self) -> BTreeMap<&str, &str> {
        let lines = self.file.content.0.lines();
        (lines.filter_map(|it| it.strip_prefix("key ")?.split_once(' '))).collect()
    }

    /// Opens the labels of one cluster key on these media. Remnants of labels do not open.
    fn data_keys(&self, media: &[PathBuf], id: &str) -> Result<Vec<Key>> {
        let cluster_key = self.all().remove(id).context("the file lacks a key")?;
        let mut keys = Vec::new();
        for label in find(media, &format!(r"lqx1\.{id}\.[0-9a-f]{{144}}"))?.into_keys() {
            let mut openssl = Command::new("openssl")
                .args(["enc", "-d", "-id-aes256-wrap", "-iv", "A6A6A6A6A6A6A6A6"])
                .args(["-K", cluster_key])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .context("starting openssl")?;
            let wrapped = decode(&label[label.len() - 144..])?;
            (openssl.stdin.take().context("no input")?).write_all(&wrapped)?;
            let output = openssl.wait_with_output()?;
            if output.status.success() {
                keys.push(Key::from_bytes(&output.stdout)?);
            }
        }
        Ok(keys)
    }
}

/// Finds a guest's data key with only the pool's medium and the current cluster key: it is the key
/// of a label in the pool, and turns the guest's marker into ciphertext that is in the pool too.
pub fn recover_data_key(fixture: &Fixture<'_>, guest: &Guest) -> Result<Key> {
    let (pool, keys) = (&fixture.pool, &fixture.keys);
    let mut candidates = BTreeMap::new();
    for key in keys.data_keys(pool, &keys.current)? {
        let mut sector = pattern(MARKED.start..MARKED.start + 1, stamp(&guest.marker));
        key.encrypt(MARKED.start * SECTOR as u64, &mut sector)?;
        candidates.insert(sector[..16].to_vec(), key);
    }
    let found = find_any(pool, &Vec::from_iter(candidates.keys()))?;
    let (name, labels) = (&guest.name, candidates.len());
    let key = found.keys().next().and_then(|it| candidates.remove(it));
    key.with_context(|| format!("none of the pool's {labels} labels opens the disk of `{name}`"))
}

/// The new cluster key opens the same ciphertext. The old key file does not activate it.
pub async fn rotation(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_running().await?;
    let api = fixture.api.clone();
    let old = recover_data_key(fixture, &guest)?;
    let before = api.cluster_key_create().await?;
    let pending = before.pending_key.clone().context("no pending key")?;
    let wrong = api.cluster_key_import(&fixture.keys.file).await;
    let message = refused(wrong, ErrorCode::Invalid)?.message;
    ensure!(message.contains(&pending), "{message}");
    let after = api.encryption_get().await?;
    ensure!(after.current_key == before.current_key && after.keys == before.keys);

    fixture.keys = ClusterKeys::activate(&api).await?;
    ensure!(fixture.keys.current == pending);
    let new = poll("all keys are rewrapped", async || {
        let keys = api.encryption_get().await?.keys;
        let is_done = keys
            .iter()
            .all(|it| it.id == pending || it.wrapped_keys == 0);
        ensure!(is_done, "{keys:?}");
        // In an LVM pool, the VM's own files and their label are on the host's disk.
        let wanted = if fixture.storage == Storage::Lvm {
            1
        } else {
            2
        };
        let labels = fixture.keys.data_keys(&fixture.pool, &pending)?.len();
        ensure!(labels >= wanted, "the pool has {labels} new labels");
        recover_data_key(fixture, &guest)
    });
    ensure!(new.await? == old, "the volume was rewritten");
    guest.check(&api).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Data keys are nowhere. Cluster keys are only on the state partitions of compute hosts; the
/// witness's disk shows that they are not in the Raft log.
pub async fn stay_secret(fixture: &mut Fixture<'_>) -> Result<()> {
    power_on(fixture).await?;
    let mut media = logs(fixture).await?;
    media.extend(fixture.media()?);
    let mut stores = Vec::new();
    for appliance in fixture.lab.appliances().iter().take(WITNESS) {
        let disk = appliance.machine.disk()?;
        stores.push((state_partition(&disk)?, disk));
    }
    let mut leaks = Vec::new();
    for (id, key) in fixture.keys.all() {
        let mut places = places_of(&media, &[decode(key.as_bytes())?.as_slice()])?;
        for (partition, disk) in &stores {
            let count = places.len();
            places.retain(|(path, offset)| path != disk || !partition.contains(offset));
            ensure!(places.len() < count, "key {id} is not found on {disk:?}");
        }
        if !places.is_empty() {
            leaks.push(format!("cluster key {id} {}", describe(&places)));
        }
        let keys = fixture.keys.data_keys(&media, id)?;
        fixture.say(&format!("key {id} opens {} labels", keys.len()));
        let is_current = id == fixture.keys.current;
        ensure!(
            !is_current || keys.len() >= 2,
            "a volume and its VM each have a label"
        );
        let keys = Vec::from_iter(keys.iter().map(|it| it.expose().as_slice()));
        let places = places_of(&media, &keys)?;
        if !places.is_empty() {
            leaks.push(format!("data keys {}", describe(&places)));
        }
    }
    ensure!(leaks.is_empty(), "found {}", leaks.join("; "));
    Ok(())
}

/// An unpacked support bundle, and the logs and console output of the hosts.
async fn logs(fixture: &mut Fixture<'_>) -> Result<Vec<PathBuf>> {
    let bundle = fixture.lab.file("support");
    fixture.ok(&format!("support-bundle {}.tar", bundle.display()))?;
    fs::create_dir(&bundle)?;
    let script = "tar xf ../support.tar; gunzip *.gz hosts/*.gz";
    let mut unpack = Command::new("sh");
    unpack.args(["-ec", script]).current_dir(&bundle);
    ensure!(unpack.status()?.success(), "could not unpack the bundle");
    save_logs(fixture.lab).await;
    let mut files = vec![bundle];
    for entry in fs::read_dir(fixture.lab.folder())? {
        let path = entry?.path();
        if path.extension().is_some_and(|it| it == "log") {
            files.push(path);
        }
    }
    Ok(files)
}

/// Searches for the start of each key: raw, as hexadecimal or decimal numbers, and in each
/// alignment of Base64.
fn places_of(media: &[PathBuf], keys: &[&[u8]]) -> Result<Vec<(PathBuf, u64)>> {
    let mut forms = Vec::new();
    for key in keys {
        let start = &key[..12];
        let hex = hexadecimal(start);
        let numbers = Vec::from_iter(start.iter().map(u8::to_string));
        let texts = [
            hex.to_uppercase(),
            hex,
            numbers.join(","),
            numbers.join(", "),
        ];
        forms.push(start.to_vec());
        forms.extend(texts.map(String::into_bytes));
        forms.extend((0..3).map(|at| STANDARD.encode(&key[at..at + 12]).into_bytes()));
    }
    Ok(find_any(media, &forms)?.into_values().flatten().collect())
}

fn state_partition(disk: &Path) -> Result<Range<u64>> {
    let table = gpt::GptConfig::new().open(disk)?;
    let state = table
        .partitions()
        .values()
        .find(|it| it.name == "lqx-state");
    let state = state.context("no state partition")?;
    Ok(state.first_lba * 512..(state.last_lba + 1) * 512)
}

fn decode(hex: &[u8]) -> Result<Vec<u8>> {
    let byte =
        |pair: &[u8]| -> Result<u8> { Ok(u8::from_str_radix(std::str::from_utf8(pair)?, 16)?) };
    hex.chunks(2).map(byte).collect()
}
