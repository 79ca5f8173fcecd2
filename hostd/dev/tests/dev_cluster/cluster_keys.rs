//! Cluster keys from setup to disaster recovery, on the hosts' disks and on a key server.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use api::ErrorCode;
use api::client::{Client, ClientError, Download};
use api::cluster_update::{ClusterUpdatePhase, HostUpdatePhase};
use api::encryption::{EncryptionPolicy, KeyFile, KeyServer, KeyServerSet};
use api::ids::VolumeId;
use api::recovery::{BackupCreate, RestoreHead};
use api::users::{Secret, SessionCreate};
use api::vms::VmPhase;
use axum::body::Body;
use axum::http::Request;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hostd::auth::{HashCost, Passwords};
use hostd::protection::configuration_backup::Backup;
use hostd::storage::keyring::{ClusterKey, Keyring};
use hostd_dev::{ADMIN, DevCluster, DevHost};
use hostd_fake::PyKmip;
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::{TIMEOUT, cluster_update};

const WITNESS: usize = 2;

#[tokio::test]
async fn keys_reach_only_compute_hosts_rotate_and_return_after_a_restore() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let root = dir.path();
    let cluster = DevCluster::start(root, 1).await?;
    let api = cluster.client(0)?;
    assert!(!root.join("dev-1/state/keys").exists());
    let status = retry(async || Ok(api.cluster_key_create().await?)).await?;
    let first = status.pending_key.context("no pending key")?;
    let old_file = api.cluster_key_export().await?;
    assert!(create_volume(&api, "root").await.is_err(), "not imported");
    let wrong = api.cluster_key_import(&foreign_file()).await;
    assert_refused(wrong, ErrorCode::Invalid, &first);
    assert_eq!(api.encryption_get().await?.keys.len(), 1);
    assert_eq!(stored(root, "dev-1")?, ["key"]);
    let status = api.cluster_key_import(&old_file).await?;
    assert_eq!(status.current_key.as_ref(), Some(&first));
    let volume = create_volume(&api, "root").await?;
    let old_label = label(&cluster, volume)?;
    alerted(&api, "key_unsealed").await?;

    // The only host restarts. Then another host and a witness join.
    drop(cluster);
    let mut cluster = DevCluster::start(root, 2).await?;
    cluster.add_witness().await?;
    let (api, witness) = (cluster.client(0)?, cluster.client(WITNESS)?);
    settled(&api, 2).await?;
    assert_eq!(cluster.client(1)?.cluster_key_export().await?, old_file);
    let refused = witness.cluster_key_export().await;
    assert_refused(refused, ErrorCode::WrongMode, "witness");
    assert_eq!(ask_first_host(&cluster, 1, &first).await?, 200);
    assert_eq!(ask_first_host(&cluster, WITNESS, &first).await?, 403);

    // A host misses a rotation, and its copy of the old key is damaged.
    cluster.hosts[1].stop();
    fs::write(root.join(format!("dev-2/state/keys/{first}.key")), [0; 32])?;
    let file = retry(async || cluster.set_up_encryption().await).await?;
    let keys = keys_of(&file)?;
    let second = keys[1].id();
    let policy = EncryptionPolicy { required: true };
    api.project_encryption_set("default", &policy).await?;
    let spec = json!({"name": "later", "size": 1, "host": "dev-1"});
    let later = api.volume_create(&from_value(spec)?).await?;
    api.task_wait(later.task, TIMEOUT).await?;
    assert_eq!(label(&cluster, later.object.id)?.cluster_key(), second);
    assert_eq!(label(&cluster, volume)?, old_label);
    cluster.hosts[1].restart().await?;
    let new_label = retry(async || {
        let label = label(&cluster, volume)?;
        ensure!(label.cluster_key() == second, "not rewrapped");
        let repaired = fs::read(root.join(format!("dev-2/state/keys/{first}.key")))?;
        ensure!(repaired == keys[0].expose(), "not repaired");
        Ok(label)
    })
    .await?;
    let data_key = open(&keys[0], &old_label)?;
    assert_eq!(open(&keys[1], &new_label)?, data_key);

    let backup = collect_evidence(&api, root).await?;
    assert_eq!(find(root, &data_key)?, Vec::<PathBuf>::new());
    for key in &keys {
        let path = |host| root.join(format!("{host}/state/keys/{}.key", key.id()));
        assert_eq!(find(root, key.expose())?, ["dev-1", "dev-2"].map(path));
    }

    let (_host, api) = restore(cluster, root, &backup).await?;
    alerted(&api, "key_missing").await?;
    let wrong = api.cluster_key_import(&foreign_file()).await;
    assert_refused(wrong, ErrorCode::Invalid, &second);
    api.cluster_key_import(&old_file).await?;
    assert_refused(api.cluster_key_export().await, ErrorCode::NotReady, &second);
    api.cluster_key_import(&file).await?;
    settled(&api, 1).await?;
    assert_eq!(api.cluster_key_export().await?, file);
    Ok(())
}

#[tokio::test]
async fn a_key_server_holds_the_keys_and_vms_run_while_it_is_away() -> Result<()> {
    let Some(mut server) = PyKmip::launch() else {
        return Ok(());
    };
    let settings = settings_of(&server);
    let dir = tempfile::tempdir()?;
    let root = dir.path();
    let mut cluster = DevCluster::start(root, 2).await?;
    let api = cluster.client(0)?;
    cluster.set_up_encryption().await?;
    let mut untrusted = settings.clone();
    untrusted.server.ca_certificate = server.client_certificate.clone();
    let refused = api.key_server_set(&untrusted).await;
    assert_refused(refused, ErrorCode::NotReady, "TLS failed");
    assert_eq!(stored(root, "dev-1")?, ["key"]);

    api.key_server_set(&settings).await?;
    let file = cluster.set_up_encryption().await?;
    both_store(root, &["pem"]).await?;
    create_volume(&api, "root").await?;
    let spec = json!({
        "name": "web", "memory": 64, "vcpus": 1, "host": "dev-1",
        "boot": {"firmware": {}}, "disks": [{"volume": "root"}],
    });
    api.vm_create(&from_value(spec)?).await?;
    api.task_wait(api.vm_start("web").await?.task, TIMEOUT)
        .await?;
    let generation = api.vm_get("web").await?.generation;

    let backup = collect_evidence(&api, root).await?;
    for key in keys_of(&file)? {
        assert_eq!(find(root, key.expose())?, Vec::<PathBuf>::new());
        assert_eq!(ask_first_host(&cluster, 1, &key.id()).await?, 404);
    }
    let line = server.client_key.lines().nth(1).context("no client key")?;
    let copies = find(root, line.as_bytes())?;
    assert_eq!(copies.len(), 2, "{copies:?}");

    server.stop();
    create_volume(&api, "meanwhile").await?;
    cluster.hosts[0].restart_daemon().await?;
    alerted(&api, "key_missing").await?;
    server.start();
    settled(&api, 2).await?;

    // The exported keys replace a server that is lost.
    server.stop();
    cluster.hosts[0].restart_daemon().await?;
    alerted(&api, "key_missing").await?;
    let refused = api.key_server_delete().await;
    assert_refused(refused, ErrorCode::NotReady, &server.address);
    let registered = api.cluster_key_import(&file).await?.keys;
    alerted(&api, "key_server_unreachable").await?;
    assert_eq!(stored(root, "dev-1")?, ["pem"]);
    api.key_server_delete().await?;
    both_store(root, &["key", "key"]).await?;
    let vm = api.vm_get("web").await?;
    assert_eq!((vm.phase, vm.generation), (VmPhase::Running, generation));

    // A restored cluster needs only the client key.
    server.start();
    let (_host, api) = restore(cluster, root, &backup).await?;
    alerted(&api, "key_missing").await?;
    let status = api.key_server_set(&settings).await?;
    assert_eq!(status.keys[1].server_id, registered[1].server_id);
    assert_eq!(api.cluster_key_export().await?, file);
    Ok(())
}

#[tokio::test]
async fn an_update_waits_for_a_key_server_that_has_just_failed() -> Result<()> {
    let Some(mut server) = PyKmip::launch() else {
        return Ok(());
    };
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    cluster.set_up_encryption().await?;
    let status = api.key_server_set(&settings_of(&server)).await?;
    assert!(status.client_certificate_expires_at > Some(api::units::Millis::now()));
    retry(async || {
        ensure!(stored(dir.path(), "dev-1")? == ["pem"], "the key is stored");
        Ok(())
    })
    .await?;

    server.stop();
    cluster_update::start(&api, "live").await?;
    let waiting = cluster_update::until(&api, |update| {
        let mut notes = update.hosts.iter().filter_map(|it| it.note.as_ref());
        notes.any(|it| it.contains("cannot fetch its keys"))
    });
    assert_eq!(waiting.await?.hosts[0].phase, HostUpdatePhase::Preparing);
    server.start();
    cluster_update::until(&api, |it| it.phase == ClusterUpdatePhase::Succeeded).await?;
    settled(&api, 1).await
}

fn settings_of(server: &PyKmip) -> KeyServerSet {
    KeyServerSet {
        server: KeyServer {
            addresses: vec![server.address.clone()],
            ca_certificate: server.ca_certificate.clone(),
            // Many servers issue the certificate and its key as one file.
            client_certificate: format!("{}{}", server.client_certificate, server.client_key),
        },
        client_key: Secret(server.client_key.clone()),
    }
}

#[track_caller]
fn assert_refused<T>(result: Result<T, ClientError>, code: ErrorCode, text: &str) {
    let error = result.map(drop).expect_err("the request is refused");
    assert_eq!(error.code(), Some(code), "{error}");
    assert!(error.to_string().contains(text), "{error}");
}

fn foreign_file() -> KeyFile {
    let (id, key) = (ClusterKey::new(&[1; 32]).id(), "01".repeat(32));
    let content = Secret(format!("limiquantix-keys 1\nkey {id} {key}\n"));
    KeyFile { content }
}

fn keys_of(file: &KeyFile) -> Result<Vec<ClusterKey>> {
    let mut keys = Vec::new();
    for line in file.content.0.lines().filter(|it| it.starts_with("key ")) {
        let mut bytes = [0; 32];
        hex::decode_to_slice(&line[line.len() - 64..], &mut bytes)?;
        keys.push(ClusterKey::new(&bytes));
    }
    Ok(keys)
}

fn open(key: &ClusterKey, label: &KeyLabel) -> Result<Vec<u8>> {
    let keyring = Keyring::default();
    keyring.insert(key.clone());
    let opened = keyring.open(label).ok().context("wrong key")?;
    Ok(opened.expose().to_vec())
}

fn label(cluster: &DevCluster, volume: VolumeId) -> Result<KeyLabel> {
    let label = cluster.hosts[0].read_state(|state| {
        let key = state.data_key(KeyOwner::Volume(volume))?;
        state.key_label(key).cloned()
    })?;
    label.context("the volume has no key")
}

async fn create_volume(api: &Client, name: &str) -> Result<VolumeId> {
    let spec = json!({"name": name, "size": 1, "host": "dev-1", "encrypted": true});
    let volume = api.volume_create(&from_value(spec)?).await?;
    api.task_wait(volume.task, TIMEOUT).await?;
    Ok(volume.object.id)
}

/// Waits until this many hosts report all keys and no problem.
async fn settled(api: &Client, hosts: usize) -> Result<()> {
    retry(async || {
        let status = api.encryption_get().await?;
        let reports = status.hosts.iter().filter(|it| it.problem.is_none());
        let complete = reports.filter(|it| it.keys.len() == status.keys.len());
        ensure!(complete.count() == hosts, "{status:?}");
        Ok(())
    })
    .await
}

async fn alerted(api: &Client, kind: &str) -> Result<()> {
    retry(async || {
        let alerts = api.alert_list().await?.items;
        ensure!(
            alerts.iter().any(|it| it.kind == kind),
            "{kind}: {alerts:?}"
        );
        Ok(())
    })
    .await
}

/// The status with which the first host answers another member's request for a key.
async fn ask_first_host(cluster: &DevCluster, from: usize, id: &str) -> Result<u16> {
    let host = cluster.client(0)?.host_get("dev-1").await?.id;
    let request = Request::get(format!("/encryption/secrets/{id}.key")).body(Body::empty())?;
    let peers = cluster.hosts[from].peers()?;
    let reply = peers.send(host, request).await;
    Ok(reply.map_err(anyhow::Error::msg)?.status().as_u16())
}

/// The extensions of a host's secret files, which only their owner may read.
fn stored(root: &Path, host: &str) -> Result<Vec<String>> {
    let mut kinds = Vec::new();
    for entry in fs::read_dir(root.join(host).join("state/keys"))? {
        let path = entry?.path();
        ensure!(path.metadata()?.permissions().mode() & 0o777 == 0o600);
        kinds.extend(path.extension().map(|it| it.to_string_lossy().into_owned()));
    }
    Ok(kinds)
}

async fn both_store(root: &Path, kinds: &[&str]) -> Result<()> {
    retry(async || {
        for host in ["dev-1", "dev-2"] {
            let found = stored(root, host)?;
            ensure!(found == kinds, "{host} stores {found:?}");
        }
        Ok(())
    })
    .await
}

fn passphrase() -> Secret {
    Secret("the backup's passphrase".to_owned())
}

async fn download(mut download: Download) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = download.next().await? {
        bytes.extend(chunk);
    }
    Ok(bytes)
}

pub async fn back_up(api: &Client) -> Result<Vec<u8>> {
    let request = BackupCreate {
        passphrase: passphrase(),
    };
    download(api.backup_create(&request).await?).await
}

/// Unpacks a support bundle and a cluster backup into `root`, and returns the sealed backup.
async fn collect_evidence(api: &Client, root: &Path) -> Result<Vec<u8>> {
    let bundle = download(api.support_bundle_get().await?).await?;
    fs::write(root.join("bundle.tar"), bundle)?;
    let script = "tar xf bundle.tar; for it in cluster.tar.gz hosts/*; do tar xzf $it; done";
    let mut shell = Command::new("sh");
    let status = shell.args(["-ec", script]).current_dir(root).status()?;
    ensure!(status.success(), "could not unpack the bundle");
    ensure!(fs::read_to_string(root.join("cluster/encryption.json"))?.contains("current_key"));

    let sealed = back_up(api).await?;
    let backup = Backup::open(&Passwords::new(HashCost::CHEAPEST), passphrase(), &sealed).await?;
    let state = hostd_state::apply::snapshot::encode(&backup.state)?;
    fs::write(root.join("backup"), state)?;
    Ok(sealed)
}

/// The files below `root` that contain a secret: raw, in hexadecimal, in Base64 or as numbers.
fn find(root: &Path, secret: &[u8]) -> Result<Vec<PathBuf>> {
    let (json, debug) = (serde_json::to_string(secret)?, format!("{secret:?}"));
    let texts = [hex::encode(secret), STANDARD.encode(secret), json, debug];
    let mut forms = Vec::from(texts.map(String::into_bytes));
    forms.push(secret.to_vec());
    let (mut paths, mut found) = (vec![root.to_owned()], Vec::new());
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(fs::read_dir(&path)?.flatten().map(|it| it.path()));
        // The hosts are running, so a temporary file may be gone.
        } else if let Ok(bytes) = fs::read(&path)
            && forms
                .iter()
                .any(|it| memchr::memmem::find(&bytes, it).is_some())
        {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Replaces all hosts with a new one that restores the backup.
pub async fn restore(lost: DevCluster, root: &Path, backup: &[u8]) -> Result<(DevHost, Client)> {
    let (fingerprint, password) = (lost.fingerprint, lost.password.clone());
    drop(lost);
    let host = DevHost::start(root, "new", None).await?;
    let head = RestoreHead {
        passphrase: passphrase(),
        setup_token: retry(async || host.setup_token().await).await?,
    };
    let address = host.address.to_string();
    let client = Client::https(&address, host.fingerprint)?;
    client.system_restore(&head, backup).await?;
    let (client, name) = (Client::https(&address, fingerprint)?, ADMIN.parse()?);
    let request = SessionCreate { name, password };
    let session = retry(async || Ok(client.session_create(&request).await?)).await?;
    Ok((host, client.with_token(session.secret)))
}
