//! Files written by each release still open with all their content. See `compat/README.md`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, ImageId, VmId, VolumeId};
use api::units::{Millis, Percent};
use api::users::Secret;
use hostd::auth::{HashCost, Passwords, token};
use hostd::cluster::{Cluster, ClusterConfig, Founding, last_state};
use hostd::config::HostConfig;
use hostd::fake::OpenConverter;
use hostd::host::cmdline::Cmdline;
use hostd::host::content::Content;
use hostd::host::options::Options;
use hostd::host::read_at::Device;
use hostd::http::{HostNames, TlsIdentity};
use hostd::install::seed::Seed;
use hostd::metrics::Metrics;
use hostd::peers::Peers;
use hostd::protection::configuration_backup::Backup;
use hostd::storage::checkpoints::{CheckpointStore, Stamp};
use hostd::storage::claims::Claims;
use hostd::storage::file::FileVolumes;
use hostd::storage::images::FileImages;
use hostd::storage::keyring::{ClusterKey, Keyring};
use hostd::storage::{CopyPlan, Images};
use hostd::vms::copies::copy_id;
use hostd_state::apply::level::LEVEL;
use hostd_state::apply::{invariants, snapshot};
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_state::{Command, Meta, State};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;
use uuid::Uuid;
use vmm::disk::checkpoints::{ChangeLog, FileStamp};
use vmm::disk::on_demand::wire::{Reply, Request};
use vmm::disk::on_demand::{Copier, PresenceMap};
use vmm::lease::Lease;

/// The release whose interfaces are kept.
const BASELINE: &str = "b61f664f";
/// Oldest first.
const RELEASES: [&str; 6] = [
    "c59b34e", "584e83a", "ea1d05a9", "28494fb5", "e9225f4b", "b61f664f",
];
/// Replaying a log regenerates these texts, whose wording may change.
const PROSE: [&str; 4] = ["cause", "next", "message", "hint"];

fn recorded(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../compat")
        .join(release)
        .join(name)
}

/// An unpacked copy of the recorded host.
struct Fixture {
    release: &'static str,
    dir: TempDir,
}

impl Fixture {
    fn unpack(release: &'static str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let archive =
            flate2::read::GzDecoder::new(File::open(recorded(release, "host.tar.gz")).unwrap());
        tar::Archive::new(archive).unpack(&dir).unwrap();
        Self { release, dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn expected(&self, name: &str) -> Value {
        let bytes = fs::read(self.path(&format!("expected/{name}.json"))).unwrap();
        serde_json::from_slice(&bytes).unwrap()
    }

    /// The ID of a recorded object. The first release's fixture has fixed IDs.
    fn id(&self, name: &str) -> Uuid {
        match (self.release, name) {
            ("c59b34e", "host" | "image") => Uuid::from_u128(1),
            ("c59b34e", "layers") => Uuid::from_u128(2),
            ("c59b34e", "linked") => Uuid::from_u128(3),
            _ => serde_json::from_value(self.expected("ids")[name].take()).unwrap(),
        }
    }

    /// Also refuses additions: a host of this release in the same cluster would not have them.
    fn assert_same_state(&self, name: &str, state: &State, reworded: &[&str]) {
        let actual = json!(state);
        self.assert_matches(name, &actual, reworded);
        if self.release != RELEASES[0] {
            let path = format!("added to {} {name}", self.release);
            assert_contains(&self.expected(name), &actual, &path, reworded);
        }
        assert_eq!(invariants::violations(state), Vec::<String>::new());
    }

    /// Compares with what the release had in memory when it wrote the fixture.
    fn assert_matches(&self, name: &str, actual: &Value, reworded: &[&str]) {
        let path = format!("{} {name}", self.release);
        assert_contains(actual, &self.expected(name), &path, reworded);
    }
}

/// Objects may have gained fields. Everything else must be equal.
fn assert_contains(actual: &Value, expected: &Value, path: &str, reworded: &[&str]) {
    match (actual, expected) {
        (Value::Object(_), Value::Object(fields)) => {
            for (key, value) in fields {
                if !(reworded.contains(&key.as_str()) && actual[key].is_string()) {
                    assert_contains(&actual[key], value, &format!("{path}.{key}"), reworded);
                }
            }
        }
        (Value::Array(actual), Value::Array(expected)) => {
            assert_eq!(actual.len(), expected.len(), "length of {path}");
            for (index, (actual, expected)) in actual.iter().zip(expected).enumerate() {
                assert_contains(actual, expected, &format!("{path}[{index}]"), reworded);
            }
        }
        _ => assert_eq!(actual, expected, "{path}"),
    }
}

#[tokio::test]
async fn the_raft_log_and_snapshot_yield_the_released_state_and_accept_writes() {
    for fixture in RELEASES.map(Fixture::unpack) {
        let host = HostId(fixture.id("host"));
        for name in ["raft-log", "raft-snapshot"] {
            let config = ClusterConfig {
                dir: fixture.path(name),
                host,
                founding: Founding::Alone,
                peers: Peers::ephemeral(host).unwrap(),
                heartbeat: Duration::from_millis(250),
                election_min: Duration::from_secs(1),
                election_max: Duration::from_secs(2),
                level: LEVEL,
                lease: Duration::from_secs(10),
            };
            let cluster = Cluster::start(config).await.unwrap();
            let state = cluster.read(State::clone);
            fixture.assert_same_state(name, &state, &PROSE);
            let written = cluster
                .propose(Meta::host(Millis::now()), Command::AuditNote)
                .await;
            assert!(written.unwrap().0 > state.revision());
            cluster.shutdown().await;
        }
    }
}

#[test]
fn a_snapshot_and_every_logged_command_encode_to_the_released_bytes() {
    assert_same_encoding("28494fb5", 5);
    assert_same_encoding("e9225f4b", 6);
    assert_same_encoding("b61f664f", 7);
}

fn assert_same_encoding(release: &'static str, level: u32) {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Logged {
        meta: Meta,
        command: Command,
    }
    let fixture = Fixture::unpack(release);
    let file = fs::read_to_string(fixture.path("raft-snapshot/snapshot")).unwrap();
    // Raft's metadata and a checksum precede the state.
    let released = file.splitn(3, '\n').last().unwrap().as_bytes();
    let state = snapshot::decode(released).unwrap();
    assert_eq!(state.level(), level);
    assert!(snapshot::encode(&state).unwrap() == released);

    let commands = fs::read_to_string(fixture.path("commands.jsonl")).unwrap();
    for released in commands.trim_end().split('\n') {
        let logged: Logged = serde_json::from_str(released).unwrap();
        assert_eq!(serde_json::to_string(&logged).unwrap(), released);
    }
}

#[test]
fn a_snapshot_or_log_of_level_7_has_its_schedules_policies_and_plans() {
    let fixture = Fixture::unpack("b61f664f");
    let expected = json!({
        "alert_policy": {
            "rules": {"slow": {"metric": "disk_latency_ms", "seconds": 900}},
            "silences": [{"spec": {"rule": "slow", "reason": "maintenance"}}],
            "thresholds": {"pool_nearly_full": {"warning": 70, "critical": 85}},
        },
        "backups": {"schedules": [
            {"spec": {"name": "nightly"}},
            {"spec": {"name": "aged"}},
            {"spec": {"name": "projects"}, "scope": {"all": false}},
        ]},
        "imports": {"plans": [{
            "spec": {"mode": "warm", "new_identity": true},
            "entries": [{"phase": "copying", "passes": {"is_ready": true}}],
        }]},
        "sites": {"plans": [{"test": {"report": {"vms": [{"name": "shop", "phase": "up"}]}}}]},
        "ups": {"devices": [{"name": "rack"}], "policy": {"runtime_seconds": 900}},
    });
    for name in ["raft-log", "raft-snapshot"] {
        let state = last_state(&fixture.path(name)).unwrap();
        let legacy = json!(state.vms().find(|it| it.name.as_str() == "legacy"));
        assert_eq!(
            legacy["tools"]["guestinfo"],
            json!({"metadata": "recorded"})
        );
        let state = json!(state);
        assert_contains(&state, &expected, name, &[]);
        let schedules = state["schedules"].as_object().unwrap().values();
        let actions = Vec::from_iter(schedules.map(|it| &it["spec"]["action"]));
        assert_eq!(actions, ["snapshot", "stop", "start"], "{name}");
    }
}

/// `cli/tests/lqx/compat_cluster.rs` checks every kind of pending change through the API.
#[test]
fn pending_changes_from_a_snapshot_or_log_are_applied_at_the_released_and_the_current_level() {
    let fixture = Fixture::unpack("e9225f4b");
    for name in ["raft-log", "raft-snapshot"] {
        for level in [6, LEVEL] {
            let mut state = last_state(&fixture.path(name)).unwrap();
            let uefi = |state: &State| json!(state.vms().find(|it| it.name.as_str() == "uefi"));
            let before = uefi(&state);
            assert_eq!(before["memory"], 64);
            let raise = json!({"command": "level_raise", "level": level});
            let stop = json!({
                "command": "vm_observed",
                "vm": before["id"],
                "generation": before["generation"],
                "report": {"ended": "guest_power_off"},
            });
            for command in [raise, stop] {
                let command = serde_json::from_value(command).unwrap();
                let meta = Meta::host(Millis::now());
                state.apply(state.revision() + 1, &meta, &command).unwrap();
            }
            let after = uefi(&state);
            let firmware = json!({"order": [{"nic": 0}, {"disk": 0}], "secure_boot": true});
            assert_eq!(after["boot"]["firmware"], firmware, "{name} at {level}");
            assert_eq!(after["memory"], 128, "{name} at {level}");
            assert_eq!(invariants::violations(&state), Vec::<String>::new());
        }
    }
}

#[test]
fn a_stored_cluster_key_and_label_decrypt_a_volume() {
    for fixture in ["28494fb5", "e9225f4b", "b61f664f"].map(Fixture::unpack) {
        assert_decrypts(&fixture);
    }
}

fn assert_decrypts(fixture: &Fixture) {
    let volume = VolumeId(fixture.id("encrypted"));
    let stored = fs::read_to_string(fixture.path("encrypted/volume.key")).unwrap();
    let label: KeyLabel = stored.parse().unwrap();
    let path = fixture.path(&format!("state/keys/{}.key", label.cluster_key()));
    let cluster_key = ClusterKey::new(&fs::read(path).unwrap().try_into().unwrap());
    let keyring = Keyring::default();
    keyring.insert(cluster_key.clone());
    let key = keyring.open(&label).unwrap();
    assert_eq!(format!("{}\n", cluster_key.wrap(&key)), stored);
    let state = last_state(&fixture.path("raft-log")).unwrap();
    let in_state = keyring.key_of(&state, KeyOwner::Volume(volume)).unwrap();
    assert_eq!(in_state.as_ref(), Some(&key));

    let mut expected = vec![0; 1 << 20];
    expected[65536..][..4096].fill(6);
    let mut disk = fs::read(fixture.path("encrypted/volume.raw")).unwrap();
    assert!(disk != expected);
    key.decrypt(0, &mut disk).unwrap();
    assert!(disk == expected);
}

#[tokio::test]
async fn the_backup_opens_and_its_credentials_still_work() {
    for fixture in RELEASES.map(Fixture::unpack) {
        let passwords = Passwords::new(HashCost::default());
        let secret = || Secret("compatibility fixture".to_owned());
        let file = fs::read(fixture.path("backup")).unwrap();
        let Backup { authority, state } = Backup::open(&passwords, secret(), &file).await.unwrap();
        fixture.assert_same_state("backup", &state, &[]);
        // The state holds the certificate authority only after a rotation.
        if let Some(rotated) = state.authority() {
            assert_eq!(authority, rotated.authority);
        } else {
            let stored = ["state/tls/ca.crt", "state/tls/ca.key"]
                .map(|name| fs::read_to_string(fixture.path(name)).unwrap());
            assert_eq!([authority.certificate, authority.key.0], stored);
        }
        let hash = state.users().next().unwrap().password_hash.clone();
        assert!(passwords.matches(secret(), Some(hash)).await.unwrap());
        let api_token = Secret(format!("lqx_{}", "a".repeat(43)));
        assert!(token::caller(&state, &api_token, Millis::now()).is_some());
    }
}

#[tokio::test]
async fn the_host_keeps_its_settings_keys_and_system_disk() {
    for fixture in RELEASES.map(Fixture::unpack) {
        let settings = HostConfig::read(&fixture.path("state")).unwrap();
        fixture.assert_matches("settings", &json!(settings), &[]);
        let names = HostNames {
            name: Some(settings.name),
            addresses: Vec::new(),
        };
        let tls = TlsIdentity::open(&fixture.path("state/tls"), &names).unwrap();
        let peers = Peers::open(
            &fixture.path("state/peer"),
            settings.host,
            &Metrics::default(),
        )
        .unwrap();
        let identity =
            json!({"fingerprint": tls.fingerprint().to_string(), "peer_key": peers.key()});
        fixture.assert_matches("identity", &identity, &[]);
        if fixture.release == RELEASES[0] {
            let disk = Device::open(&fixture.path("system-disk")).unwrap();
            assert_eq!(Content::of(&disk, 512), Content::Install(settings.install));
        } else {
            let options = Options::open(&fixture.path("state")).unwrap();
            fixture.assert_matches("options", &json!(options.get()), &[]);
        }
    }
}

#[tokio::test]
async fn every_snapshot_and_linked_clone_keeps_its_data() {
    const SIZE: usize = 1 << 20;
    for fixture in RELEASES.map(Fixture::unpack) {
        let image = ImageId(fixture.id("image"));
        let images = FileImages::open_store(&fixture.path("data")).unwrap();
        assert_eq!(images.list().await.unwrap()[0].id, image);
        let pool = FileVolumes::open_pool(&fixture.path("data")).unwrap();
        let pool = pool.with_converter(Arc::new(OpenConverter)).standalone();
        assert_eq!(pool.list().await.unwrap().len(), 2);
        assert_eq!(pool.overlays().await.unwrap().len(), 2);
        // The image is all ones. Each layer overwrote 64 KiB, given as (offset, byte).
        for (volume, files, linked, writes) in [
            ("layers", vec![0], None, vec![]),
            ("layers", vec![1, 0], None, vec![(4096, 2)]),
            ("layers", vec![2, 1, 0], None, vec![(4096, 2), (67584, 3)]),
            ("linked", vec![0], Some(image), vec![(8192, 4)]),
        ] {
            let plan = CopyPlan {
                volume: VolumeId::mint(),
                size_bytes: SIZE as u64,
                of: VolumeId(fixture.id(volume)),
                files,
                linked,
                is_head: false,
            };
            pool.copy(plan.clone(), watch::Sender::new(Percent(0)))
                .await
                .unwrap();
            let mut expected = vec![1_u8; SIZE];
            for (offset, byte) in writes {
                expected[offset..offset + 65536].fill(byte);
            }
            let copy = fixture.path(&format!("data/volumes/{}.raw", plan.volume));
            assert!(fs::read(copy).unwrap() == expected, "{plan:?}");
        }
    }
}

#[tokio::test]
async fn uefi_variables_tpm_state_and_saved_memory_are_found() {
    let fixture = Fixture::unpack(RELEASES[0]);
    let pool = FileVolumes::open_pool(&fixture.path("data")).unwrap();
    let (pool, vm) = (pool.standalone(), VmId(Uuid::from_u128(4)));
    let text = |file: File| std::io::read_to_string(file).unwrap();
    let claims = Claims::below(&fixture.path("data"));
    assert_eq!(claims.list().unwrap(), [(vm, 6)]);
    for (marker, generation) in [("current!", 5), ("snapshot", 7)] {
        if marker == "snapshot" {
            pool.restore_firmware(vm, 1).await.unwrap();
            pool.restore_state(vm, 1, generation).await.unwrap();
        }
        for secure_boot in [false, true] {
            let variables = pool.firmware(vm, secure_boot).await.unwrap().variables;
            assert_eq!(text(variables), format!("{marker} variables {secure_boot}"));
        }
        let tpm = pool.tpm(vm).await.unwrap().folder.join("tpm2-00.permall");
        assert_eq!(
            fs::read_to_string(tpm).unwrap(),
            format!("{marker} TPM state")
        );
        let memory = pool.open_state(vm, generation).await.unwrap().unwrap();
        assert_eq!(text(memory), format!("{marker} memory"));
    }
}

/// Serves a disk that consists of one repeated byte.
fn serve(mut socket: UnixStream, byte: u8) {
    let mut bytes = [0; Request::BYTES];
    while socket.read_exact(&mut bytes).is_ok() {
        let request = Request::decode(&bytes).unwrap();
        let data = vec![byte; request.len as usize];
        let reply = Reply::Data(&data);
        socket.write_all(&reply.header(&request)).unwrap();
        socket.write_all(reply.payload()).unwrap();
    }
}

#[tokio::test]
async fn an_interrupted_copy_fetches_exactly_the_blocks_that_its_presence_map_lacks() {
    const MIB: u64 = 1 << 20;
    const BLOCK: u64 = 64 << 10;
    const FETCHED: u8 = 0xee;
    let fixture = Fixture::unpack("ea1d05a9");
    let vm = VmId(fixture.id("restored"));
    let volume = VolumeId(fixture.id("incomplete"));
    let own = FileVolumes::open_pool(&fixture.path("copy")).unwrap();
    let volumes = own.standalone();
    let map = volumes
        .presence_map(vm, volume.into())
        .await
        .unwrap()
        .unwrap();
    let map = PresenceMap::open(map, copy_id(volume)).unwrap();
    assert_eq!(map.disk_bytes(), 260 * MIB);
    assert_eq!(map.present_bytes(), 256 * MIB + 2 * BLOCK);

    let path = fixture.path(&format!("copy/volumes/{volume}.raw"));
    let file = File::options().read(true).write(true).open(&path).unwrap();
    let mut disk = vmm::disk::open(file.into(), vmm::disk::Access::ReadWrite).unwrap();
    let (copy, copier) = Copier::new("root", map).unwrap();
    let (near, far) = UnixStream::pair().unwrap();
    std::thread::spawn(move || serve(near, FETCHED));
    copy.attach(far.into());
    let progress = copier.fill(disk.as_mut(), &Lease::new(None).unwrap());
    assert!(progress.unwrap().is_complete);

    // The release had copied 256 MiB, and the guest had written two of the later blocks.
    let file = File::open(path).unwrap();
    for offset in (0..260 * MIB).step_by(BLOCK as usize) {
        let expected = match (offset / MIB, offset % MIB / BLOCK) {
            (0, _) => 1,
            (255, _) => 2,
            (1..255, _) => 0,
            (258, 1) | (259, 15) => 7,
            _ => FETCHED,
        };
        let mut found = [0; 512];
        file.read_exact_at(&mut found, offset).unwrap();
        assert_eq!(found, [expected; 512], "at {offset}");
    }
}

#[test]
fn a_seed_with_every_released_key_is_accepted() {
    for release in RELEASES {
        let text = fs::read_to_string(recorded(release, "seed.toml")).unwrap();
        let parsed = Seed::parse(&text, "fixture").unwrap();
        let kernel = json!(parsed.kernel);
        let mut request = json!(parsed.into_request());
        // The seed has another name for this field.
        request["encrypt"] = request["encrypt_data"].take();
        let seed: Value = toml::from_str(&text).unwrap();
        assert_contains(&request, &seed["install"], "install", &[]);
        for table in ["network", "join"] {
            assert_contains(&request[table], &seed[table], table, &[]);
        }
        if let Some(storage) = seed.get("storage") {
            assert_contains(&request, storage, "storage", &[]);
        }
        assert_contains(&kernel, &seed["kernel"], "kernel", &[]);
    }
}

#[test]
fn every_released_kernel_argument_is_understood() {
    let text = fs::read_to_string(recorded(BASELINE, "kernel-arguments.txt")).unwrap();
    let found = Cmdline::parse(&text);
    assert_eq!(found.unknown, [""; 0]);
    assert!(found.allow_bios);
    let millis = |time: Option<Duration>| time.map(|time| time.as_millis().to_string());
    for (key, value) in [
        ("install", found.install.map(|id| id.to_string())),
        ("seed", found.seed),
        ("seed_sha256", found.seed_sha256),
        ("uki", found.uki),
        ("uki_sha256", found.uki_sha256),
        ("heartbeat_ms", millis(found.heartbeat)),
        ("election_ms", millis(found.election)),
    ] {
        assert!(
            text.contains(&format!("lqx.{key}={}\n", value.unwrap())),
            "{key}"
        );
    }
}

#[test]
fn changed_blocks_stay_valid_for_the_replayed_state() {
    let fixture = Fixture::unpack("584e83a");
    let state = last_state(&fixture.path("raft-log")).unwrap();
    let vm = state.vm(VmId(fixture.id("shop"))).unwrap();
    let volume = vm.disks[0].volume;
    // The log names the inode and modification time of the volume's file, which no archive keeps.
    let top = tempfile::tempfile().unwrap();
    let path = fixture.path(&format!("data/checkpoints/{}.json", vm.id));
    let mut stored: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let stored_log = &mut stored["logs"][volume.to_string()];
    let stamp = json!(FileStamp::of(&top).unwrap());
    for (key, value) in stored_log["file"].as_object_mut().unwrap() {
        *value = stamp[key].clone();
    }
    let checkpoints = stored_log["log"]["checkpoints"].as_array().unwrap();
    let last = serde_json::from_value(checkpoints.last().unwrap()["id"].clone()).unwrap();
    fs::write(&path, stored.to_string()).unwrap();

    let store = CheckpointStore::within(&fixture.path("data"));
    let logs = (store.lock()).load(vm.id, &Stamp::of(&state, vm), [(volume, &top)]);
    let mut log = ChangeLog::restore(&logs[&volume].log, 4 << 20).unwrap();
    let now = json!({"id": vec![7; 16], "consumer": "test", "keep": null});
    log.add(&serde_json::from_value(now).unwrap());
    let changes = log.between(last, [7; 16]).unwrap();
    let ranges: Vec<_> = changes.ranges().map(|it| (it.start, it.end)).collect();
    assert_eq!(ranges, [(3 << 20, (3 << 20) + 65536)]);
}

/// The script in `cli/tests/lqx/compat.rs` covers the metrics that need no failover.
#[test]
fn a_released_failover_is_reported_under_its_metric_name() {
    let state = serde_json::from_value(Fixture::unpack("584e83a").expected("backup")).unwrap();
    let text = Metrics::default().text(&state, &[]).unwrap();
    assert!(text.contains("# TYPE lqx_vm_failover_seconds gauge\n"));
    assert!(text.contains("\nlqx_vm_failover_seconds{vm=\"survivor\"} "));
}

#[test]
fn every_released_make_target_exists() {
    let makefile = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../Makefile")).unwrap();
    let rules = makefile
        .lines()
        .filter(|line| !line.starts_with(['\t', '#']) && !line.contains("+="));
    let targets: Vec<&str> = rules
        .filter_map(|line| line.split_once(':'))
        .flat_map(|(targets, _)| targets.split(' '))
        .collect();
    let released = fs::read_to_string(recorded(BASELINE, "make-targets.txt")).unwrap();
    for target in released.lines() {
        assert!(targets.contains(&target), "`make {target}` is missing");
    }
}
