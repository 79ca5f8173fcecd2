//! VMs are registered from the definitions beside their disks.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::{PoolId, VmId};
use api::vms::{Vm, VmPhase};
use hostd_dev::{DevCluster, DevHost};
use hostd_state::apply::invariants;
use hostd_state::jobs::backups::{Definition, Registration};
use hostd_state::{Command, Meta, State};
use hostd_testing::{Random, fuzz, retry};
use serde_json::{Value, from_value, json, to_value};

use super::cluster_keys::{back_up, restore};
use super::support::{nfs, wait};

/// A cluster with the pool `store`, and the VM `db` in it.
struct Original {
    cluster: DevCluster,
    api: Client,
    pool: PoolId,
    kind: Value,
    definitions: PathBuf,
    db: Vm,
}

impl Original {
    async fn start(root: &Path, kind: Value) -> Result<Self> {
        let cluster = DevCluster::start(root, 1).await?;
        let api = cluster.client(0)?;
        let spec = from_value(json!({"name": "store", "kind": kind}))?;
        let accepted = retry(async || Ok(api.pool_create(&spec).await?)).await?;
        wait(&api, accepted.task).await?;
        let pool = accepted.object.id;
        let folder = match kind.get("shared_lun") {
            Some(_) => "datastores/naa.5101".to_owned(),
            None => pool.to_string(),
        };
        let definitions = root.join(format!("exports/{folder}/definitions"));
        let db = create_vm(&api, "db").await?;
        Ok(Self {
            cluster,
            api,
            pool,
            kind,
            definitions,
            db,
        })
    }

    /// Waits until a VM's definition is current, and returns its file.
    async fn stored(&self, vm: &Vm) -> Result<PathBuf> {
        retry(async || {
            let (volume, wanted) = self.cluster.hosts[0].read_state(|state| {
                let wanted = state.vm(vm.id).and_then(|it| state.definition(it));
                (state.stored_id(vm.disks[0].volume), wanted)
            })?;
            let path = self.definitions.join(format!("{volume}.json"));
            let mut stored = Definition::parse(&fs::read(&path)?, volume)?;
            stored.revision = 0;
            ensure!(Some(stored) == wanted, "the definition is out of date");
            Ok(path)
        })
        .await
    }

    /// Loses the cluster, and gives its storage to a new one.
    async fn replace(self, root: &Path) -> Result<(DevCluster, Client)> {
        self.stored(&self.db).await?;
        drop(self.cluster);
        fs::create_dir(root.join("second"))?;
        std::os::unix::fs::symlink(root.join("exports"), root.join("second/exports"))?;
        let cluster = DevCluster::start(&root.join("second"), 1).await?;
        let (api, mut spec) = (
            cluster.client(0)?,
            json!({"name": "store", "kind": self.kind}),
        );
        let accepted = if let Some(lun) = spec["kind"].get_mut("shared_lun") {
            (lun["attach"], lun["take_over"]) = (json!(true), json!(true));
            let spec = from_value(spec)?;
            retry(async || Ok(api.pool_create(&spec).await?)).await?
        } else {
            if self.kind.get("ceph_rbd").is_some() {
                let empty = from_value(spec.clone())?;
                let created = retry(async || Ok(api.pool_create(&empty).await?)).await?;
                wait(&api, created.task).await?;
                let listed = retry(async || Ok(api.pool_vm_list("store").await?)).await?;
                let expected = json!([{"id": self.pool, "vms": ["db"]}]);
                assert_eq!(json!(listed.other_pools), expected);
                wait(&api, api.pool_delete("store").await?.task).await?;
            }
            let spec = from_value(json!({"id": self.pool, "pool": spec}))?;
            retry(async || Ok(api.pool_attach(&spec).await?)).await?
        };
        wait(&api, accepted.task).await?;
        Ok((cluster, api))
    }
}

async fn create_volume(api: &Client, name: &str, pool: Option<&str>) -> Result<()> {
    let spec = from_value(json!({"name": name, "size": 1, "pool": pool, "local": pool.is_none()}))?;
    wait(api, api.volume_create(&spec).await?.task).await
}

async fn create_vm(api: &Client, name: &str) -> Result<Vm> {
    create_volume(api, name, Some("store")).await?;
    let spec = json!({
        "name": name, "memory": 64, "vcpus": 2, "tpm": true, "tags": ["gold"],
        "boot": {"firmware": {}}, "disks": [{"volume": name}],
        "cloud_init": {"user_data": "#cloud-config\npassword: hunter2\n"},
    });
    Ok(api.vm_create(&from_value(spec)?).await?)
}

async fn add_disk(api: &Client, name: &str, pool: Option<&str>) -> Result<()> {
    create_volume(api, name, pool).await?;
    let spec = from_value(json!({"volume": name}))?;
    wait(api, api.vm_disk_add("db", &spec).await?.task).await
}

async fn snapshot(api: &Client, vm: &Vm, name: &str) -> Result<()> {
    let spec = from_value(json!({"name": name}))?;
    wait(api, api.vm_snapshot_take(vm.id, &spec).await?.task).await
}

async fn revert(api: &Client, vm: &Vm, name: &str) -> Result<()> {
    wait(api, api.vm_snapshot_revert(vm.id, name).await?.task).await
}

async fn register(api: &Client, vm: VmId, request: Value) -> Result<String> {
    let reply = api
        .pool_vm_register("store", vm, &from_value(request)?)
        .await?;
    Ok(reply.warnings.join("\n"))
}

/// Runs the guest, which replaces the mark on its disk and in its TPM. Returns the previous marks.
async fn run(api: &Client, host: &DevHost, vm: &Vm, mark: u8) -> Result<[u8; 2]> {
    wait(api, api.vm_start(vm.id).await?.task).await?;
    let (guest, volume, mut block) = (host.launcher()?, vm.disks[0].volume, [0; 4096]);
    guest.read(vm.id, volume, 0, &mut block)?;
    guest.write(vm.id, volume, 0, &[mark; 4096])?;
    let tpm = guest.tpm_state(vm.id).context("no TPM")?;
    let old = fs::read(&tpm).map_or(0, |it| it[0]);
    fs::write(tpm, [mark])?;
    wait(api, api.vm_kill(vm.id).await?.task).await?;
    Ok([block[0], old])
}

fn check_invariants(host: &DevHost) -> Result<()> {
    assert_eq!(host.read_state(invariants::violations)?, [""; 0]);
    Ok(())
}

async fn a_new_cluster_gets_the_whole_vm(kind: Value) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), kind).await?;
    let (api, host, db) = (&old.api, &old.cluster.hosts[0], &old.db.clone());
    for (mark, name) in [(1, "trunk"), (2, "branch")] {
        run(api, host, db, mark).await?;
        snapshot(api, db, name).await?;
    }
    revert(api, db, "trunk").await?;
    run(api, host, db, 3).await?;
    let text = fs::read_to_string(old.stored(db).await?)?;
    assert!(text.contains("branch") && !text.contains("hunter2"));
    let original = Definition::parse(text.as_bytes(), db.disks[0].volume)?;
    let snapshots = api.vm_get(db.id).await?.snapshots;
    let is_undo_point = Vec::from_iter(snapshots.iter().map(|it| it.undo));
    assert_eq!(is_undo_point, [false, false, true]);
    let names = Vec::from_iter(snapshots.into_iter().map(|it| it.name));

    let (cluster, api) = &old.replace(dir.path()).await?;
    let host = &cluster.hosts[0];
    api.project_create(&from_value(json!({"name": "hr"}))?)
        .await?;
    let small = json!({"name": "small", "quota": {"storage_mib": 0}});
    api.project_create(&from_value(small)?).await?;
    let refused = register(api, db.id, json!({"project": "small"})).await;
    assert!(
        format!("{refused:?}").contains("has a quota"),
        "{refused:?}"
    );
    let preview = register(api, db.id, json!({"dry_run": true})).await?;
    assert_eq!(api.pool_vm_list("store").await?.items[0].snapshots, names);
    let warnings = register(api, db.id, json!({"project": "hr"})).await?;
    assert!(
        warnings.contains("user data") && warnings.lines().count() == 1,
        "{warnings}"
    );
    assert_eq!(preview, warnings);
    assert!(api.pool_vm_list("store").await?.items.is_empty());
    assert!(register(api, db.id, json!({})).await.is_err());
    assert_eq!(api.vm_get(db.id).await?.phase, VmPhase::Stopped);
    let now = host
        .read_state(|it| it.definition(it.vm(db.id)?))?
        .context("no VM")?;
    assert!(now.agrees_with(&original), "{now:?}\n{original:?}");
    assert_eq!(now.contents.instance_id, original.contents.instance_id);
    check_invariants(host)?;

    assert_eq!(run(api, host, db, 4).await?, [3, 3]);
    snapshot(api, db, "later").await?;
    for (mark, name) in [(2, "branch"), (1, "trunk"), (4, "later")] {
        revert(api, db, name).await?;
        assert_eq!(run(api, host, db, 9).await?, [mark, mark], "{name}");
    }
    Ok(())
}

#[tokio::test]
async fn a_new_cluster_registers_from_nfs() -> Result<()> {
    a_new_cluster_gets_the_whole_vm(nfs("/vms")).await
}

#[tokio::test]
async fn a_new_cluster_registers_from_ceph() -> Result<()> {
    let key = "AQAAAAAAAAAAABAAAAAAAAAAAAAAAAAAAAAAAA==";
    let ceph = json!({"monitors": ["127.0.0.1"], "pool": "vms", "user": "lqx", "key": key});
    a_new_cluster_gets_the_whole_vm(json!({"ceph_rbd": ceph})).await
}

#[tokio::test]
async fn a_new_cluster_registers_from_a_shared_lun() -> Result<()> {
    a_new_cluster_gets_the_whole_vm(json!({"shared_lun": {"luns": ["naa.5101"]}})).await
}

#[tokio::test]
async fn a_restored_cluster_keeps_newer_definitions_until_it_is_confirmed() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), nfs("/vms")).await?;
    let (api, host, db) = (&old.api, &old.cluster.hosts[0], &old.db.clone());
    let (same, edited) = (
        create_vm(api, "same").await?,
        create_vm(api, "edited").await?,
    );
    let backup = back_up(api).await?;
    add_disk(api, "data", Some("store")).await?;
    run(api, host, db, 1).await?;
    snapshot(api, db, "first").await?;
    api.vm_update("edited", &from_value(json!({"notes": "newer"}))?)
        .await?;
    let later = create_vm(api, "later").await?;
    run(api, host, &later, 7).await?;
    let (same, edited) = (old.stored(&same).await?, old.stored(&edited).await?);
    old.stored(db).await?;
    old.stored(&later).await?;

    let (host, api) = &restore(old.cluster, dir.path(), &backup).await?;
    let listed = retry(async || Ok(api.pool_vm_list("store").await?))
        .await?
        .items;
    let listed = Vec::from_iter(listed.iter().map(|it| (it.name.as_str(), it.registered)));
    assert_eq!(listed, [("db", true), ("edited", true), ("later", false)]);
    retry(async || register(api, later.id, json!({})).await).await?;
    assert_eq!(run(api, host, &later, 8).await?, [7, 7]);
    assert_eq!(register(api, db.id, json!({})).await?, "");
    check_invariants(host)?;
    assert_eq!(run(api, host, db, 2).await?, [1, 1]);
    revert(api, db, "first").await?;
    assert_eq!(run(api, host, db, 2).await?, [1, 1]);
    let shown = to_value(api.vm_get("db").await?)?;
    assert!(shown["disks"][1].is_object() && shown["cloud_init"]["has_user_data"] == true);

    let is_rewritten = async |path: &Path| {
        ensure!(fs::read_to_string(path)?.contains("restored"), "not yet");
        Ok(())
    };
    for name in ["edited", "same"] {
        api.vm_update(name, &from_value(json!({"notes": "restored"}))?)
            .await?;
    }
    retry(async || is_rewritten(&same).await).await?;
    assert!(fs::read_to_string(&edited)?.contains("newer"));
    api.restore_confirm().await?;
    retry(async || is_rewritten(&edited).await).await
}

#[tokio::test]
async fn only_a_change_is_written_and_a_deleted_vm_leaves_no_definition() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut old = Original::start(dir.path(), nfs("/vms")).await?;
    run(&old.api, &old.cluster.hosts[0], &old.db, 1).await?;
    let path = old.stored(&old.db).await?;
    // A replaced file would lose its link.
    let file = fs::File::open(&path)?;
    run(&old.api, &old.cluster.hosts[0], &old.db, 2).await?;
    old.cluster.hosts[0].restart_daemon().await?;
    let api = old.cluster.client(0)?;
    retry(async || Ok(api.pool_vm_list("store").await?)).await?;
    old.stored(&create_vm(&api, "other").await?).await?;
    // Outlasts the pause after an attempt that came before the mount.
    tokio::time::sleep(Duration::from_millis(2100)).await;
    assert_eq!(file.metadata()?.nlink(), 1);
    let removal = api.call(&api::endpoints::vm_delete, &[&"db"], &[("purge", 1)], &());
    wait(&api, removal.await?.task).await?;
    retry(async || {
        ensure!(!path.exists(), "the definition remains");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_vm_that_was_in_the_trash_is_registered_without_its_autostart() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), nfs("/vms")).await?;
    let (api, db) = (&old.api, &old.db.clone());
    run(api, &old.cluster.hosts[0], db, 1).await?;
    api.vm_update("db", &from_value(json!({"autostart": true}))?)
        .await?;
    wait(api, api.vm_delete("db").await?.task).await?;

    let (cluster, api) = &old.replace(dir.path()).await?;
    let listed = retry(async || Ok(api.pool_vm_list("store").await?)).await?;
    assert!(listed.items[0].trashed);
    let warnings = register(api, db.id, json!({})).await?;
    assert!(warnings.contains("was in the trash"), "{warnings}");
    assert!(!api.vm_get(db.id).await?.autostart);
    assert_eq!(run(api, &cluster.hosts[0], db, 2).await?, [1, 1]);
    Ok(())
}

#[tokio::test]
async fn a_rekeyed_disk_keeps_its_id_and_a_lost_disk_needs_consent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), nfs("/vms")).await?;
    let (api, db) = (&old.api, &old.db.clone());
    let keys = old.cluster.set_up_encryption().await?;
    run(api, &old.cluster.hosts[0], db, 1).await?;
    api.vm_update("db", &from_value(json!({"tpm": false}))?)
        .await?;
    let encrypt = from_value(json!({"pool": "store", "encrypted": true}))?;
    wait(api, api.volume_move("db", &encrypt).await?.task).await?;
    add_disk(&api.clone().accepting_risk(true), "scratch", None).await?;

    let (cluster, api) = &old.replace(dir.path()).await?;
    api.cluster_key_import(&keys).await?;
    let refused = register(api, db.id, json!({}))
        .await
        .err()
        .context("accepted")?;
    assert!(
        refused.to_string().contains("`scratch` was not found"),
        "{refused}"
    );
    assert!(api.volume_list().await?.items.is_empty());
    let warnings = register(api, db.id, json!({"without_missing_disks": true})).await?;
    assert!(warnings.contains("`scratch` is lost"), "{warnings}");
    check_invariants(&cluster.hosts[0])?;
    api.vm_update("db", &from_value(json!({"disks": [{"volume": "db"}]}))?)
        .await?;
    wait(api, api.vm_start("db").await?.task).await?;
    let (guest, mut block) = (cluster.hosts[0].launcher()?, [0; 4096]);
    guest.read(db.id, db.disks[0].volume, 0, &mut block)?;
    assert_eq!(block, [1; 4096]);
    Ok(())
}

fn pointers(value: &Value, at: String, all: &mut Vec<String>) {
    for (key, inner) in value.as_object().into_iter().flatten() {
        pointers(inner, format!("{at}/{key}"), all);
    }
    for (index, inner) in value.as_array().into_iter().flatten().enumerate() {
        pointers(inner, format!("{at}/{index}"), all);
    }
    all.push(at);
}

/// Replaces one or two values, mostly with others of their type. `foreign` has three IDs, and then
/// three other strings.
fn mutate(original: &Value, foreign: &[Value], random: &mut Random) -> Value {
    let mut below = |limit| random.below(limit);
    let (mut forged, mut all) = (original.clone(), Vec::new());
    pointers(original, String::new(), &mut all);
    let numbers = [0, 1, 2, 3, 255, 65_535, u32::MAX.into(), u64::MAX];
    for _ in 0..=below(2) {
        let other = original.pointer(&all[below(all.len())]).cloned();
        match forged.pointer_mut(&all[below(all.len())]) {
            Some(it @ Value::Number(_)) => *it = json!(numbers[below(numbers.len())]),
            Some(it @ Value::String(_)) => {
                let is_id = it.as_str().is_some_and(|text| text.parse::<VmId>().is_ok());
                *it = foreign[below(3) + if is_id { 0 } else { 3 }].clone();
            }
            Some(Value::Bool(it)) => *it = !*it,
            Some(Value::Array(items)) => match below(2) {
                0 => items.extend(items.first().cloned()),
                _ => drop(items.pop()),
            },
            Some(it) => *it = other.unwrap_or_default(),
            None => {}
        }
    }
    forged
}

#[tokio::test]
async fn fuzz_stored_definitions() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), nfs("/vms")).await?;
    let (api, pool, db) = (&old.api, old.pool, &old.db.clone());
    add_disk(api, "data", Some("store")).await?;
    snapshot(api, db, "off").await?;
    wait(api, api.vm_start("db").await?.task).await?;
    let memory = from_value(json!({"name": "on", "memory": true}))?;
    wait(api, api.vm_snapshot_take("db", &memory).await?.task).await?;
    let path = old.stored(db).await?;
    let (cluster, api) = &old.replace(dir.path()).await?;
    let original: Value = serde_json::from_slice(&fs::read(&path)?)?;
    let other = create_vm(api, "other").await?;
    let warnings = register(api, db.id, json!({"dry_run": true})).await?;
    assert!(!warnings.contains("snapshots"), "{warnings}");

    let (before, used) = (
        cluster.hosts[0].read_state(State::clone)?,
        other.disks[0].volume,
    );
    let volume = db.disks[0].volume;
    let foreign = [
        json!(other.id),
        json!(used),
        json!(volume),
        json!("other"),
        json!("off"),
        json!("../\u{1b}"),
    ];
    fuzz(600, |random| {
        let json = mutate(&original, &foreign, random).to_string();
        let Ok(definition) = Definition::parse(json.as_bytes(), volume) else {
            return false;
        };
        let registration = Box::new(Registration {
            pool,
            host: other.host,
            definition,
            request: Default::default(),
            macs: Vec::new(),
        });
        let (mut state, command) = (before.clone(), Command::VmRegister { registration });
        let is_accepted = state
            .apply(before.revision() + 1, &Meta::default(), &command)
            .is_ok();
        assert_eq!(invariants::violations(&state), [""; 0]);
        assert_eq!(state.vm(other.id), before.vm(other.id));
        assert_eq!(state.volume(used), before.volume(used));
        assert!(is_accepted || state.volumes().eq(before.volumes()));
        assert!(state.obsolete().next().is_none());
        assert!(
            state
                .vms()
                .all(|it| !it.is_up() && it.snapshots.work.is_none())
        );
        is_accepted
    });

    let elsewhere = dir.path().join("elsewhere");
    fs::rename(&path, &elsewhere)?;
    let damages: [&dyn Fn() -> std::io::Result<()>; 3] = [
        &|| std::os::unix::fs::symlink(&elsewhere, &path),
        &|| fs::File::create(&path)?.set_len(1 << 32),
        &|| fs::write(&path, "[".repeat(100_000)),
    ];
    for damage in damages {
        damage()?;
        let listed = api.pool_vm_list("store").await?;
        assert_eq!((listed.items.len(), listed.unreadable.len()), (0, 1));
        fs::remove_file(&path)?;
    }
    Ok(())
}

#[tokio::test]
async fn an_export_with_a_locked_volume_is_not_attached() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), nfs("/vms")).await?;
    let name = format!("volumes/{}.raw", old.db.disks[0].volume);
    let disk = fs::File::open(old.definitions.with_file_name(name))?;
    disk.lock()?;
    let error = old.replace(dir.path()).await.err().context("attached")?;
    assert!(
        format!("{error:#}").contains("another cluster"),
        "{error:#}"
    );
    Ok(())
}

#[tokio::test]
async fn a_definition_that_cannot_be_written_raises_an_alert() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = Original::start(dir.path(), nfs("/vms")).await?;
    let path = old.stored(&old.db).await?;
    let is_raised = async || {
        let alerts = old.api.alert_list().await?.items;
        ensure!(alerts.iter().any(|it| it.kind == "vm_definition_outdated"));
        Ok(())
    };
    assert!(is_raised().await.is_err());
    fs::remove_file(&path)?;
    fs::create_dir(&path)?;
    snapshot(&old.api, &old.db, "s").await?;
    retry(is_raised).await
}

#[tokio::test]
async fn a_new_daemon_removes_the_definition_of_a_deleted_vm() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut old = Original::start(dir.path(), nfs("/vms")).await?;
    let path = old.stored(&old.db).await?;
    let stored = fs::read(&path)?;
    let is_removed = async || {
        ensure!(!path.exists(), "the definition remains");
        Ok(())
    };
    let removal = (old.api).call(&api::endpoints::vm_delete, &[&"db"], &[("purge", 1)], &());
    wait(&old.api, removal.await?.task).await?;
    retry(is_removed).await?;
    // As if the daemon had been killed before the removal.
    fs::write(&path, &stored)?;
    old.cluster.hosts[0].restart_daemon().await?;
    retry(is_removed).await?;

    // The definition of a later recovery stays.
    let mut newer: Value = serde_json::from_slice(&stored)?;
    newer["recoveries"] = json!(1);
    fs::write(&path, newer.to_string())?;
    old.cluster.hosts[0].restart_daemon().await?;
    let api = old.cluster.client(0)?;
    retry(async || Ok(api.pool_vm_list("store").await?)).await?;
    old.stored(&create_vm(&api, "other").await?).await?;
    // Outlasts the pause after an attempt that came before the mount.
    tokio::time::sleep(Duration::from_millis(2100)).await;
    assert!(path.exists());
    Ok(())
}

#[tokio::test]
async fn a_former_host_keeps_the_definition_of_a_later_recovery() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut old = Original::start(dir.path(), nfs("/vms")).await?;
    let path = old.stored(&old.db).await?;
    let mut newer: Value = serde_json::from_slice(&fs::read(&path)?)?;
    newer["recoveries"] = json!(1);
    fs::write(&path, newer.to_string())?;
    old.cluster.hosts[0].restart().await?;
    let api = old.cluster.client(0)?;
    retry(async || {
        let mut alerts = api.alert_list().await?.items.into_iter();
        let alert = alerts.find(|it| it.kind == "vm_definition_outdated");
        ensure!(
            alert
                .context("no alert")?
                .message
                .contains("recovered later")
        );
        Ok(())
    })
    .await?;
    assert_eq!(fs::read_to_string(&path)?, newer.to_string());
    Ok(())
}
