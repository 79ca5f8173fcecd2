//! Scripts for the baseline release keep working, and the backups of each release since 0.2.0
//! restore. See `compat/README.md`.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;

use hostd_testing::eventually;
use regex::Regex;
use serde_json::{Value, json};

use crate::lab::{Lab, repository};

/// The release whose interfaces are kept.
const BASELINE: &str = "b61f664f";
const RELEASES: [&str; 5] = ["584e83a", "ea1d05a9", "28494fb5", "e9225f4b", "b61f664f"];
const PASSPHRASE: &str = "compatibility fixture";
const MIB: usize = 1 << 20;
/// The words that mark a command of the script as safe to repeat.
const QUERIES: [&str; 6] = ["diagnose", "list", "sensors", "show", "status", "usage"];

fn recorded(release: &str, name: &str) -> PathBuf {
    repository().join("compat").join(release).join(name)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Collects `PATH` and `PATH:TYPE` for a value and everything in it.
fn fields(value: &Value, path: &str, found: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            for item in items {
                fields(item, &format!("{path}[]"), found);
            }
            "array"
        }
        Value::Object(map) => {
            for (key, item) in map {
                fields(
                    item,
                    &format!("{}.{key}", path.trim_end_matches('.')),
                    found,
                );
            }
            "object"
        }
    };
    found.extend([path.to_owned(), format!("{path}:{kind}")]);
}

/// The recorded lines, `NAME TYPE LABEL...`, that the exposition does not satisfy.
fn missing_metrics(exposition: &str) -> Vec<String> {
    let label = Regex::new(r#"[{,]([a-z_]+)=""#).unwrap();
    let is_exposed = |line: &str| {
        let words: Vec<_> = line.split(' ').collect();
        let header = format!("# TYPE {} {}\n", words[0], words[1]);
        exposition.split_once(&header).is_some_and(|(_, rest)| {
            let samples = rest.split("# TYPE ").next().unwrap();
            let labels: BTreeSet<_> = (label.captures_iter(samples))
                .map(|found| found.extract::<1>().1[0])
                .collect();
            words[2..].iter().all(|name| labels.contains(name))
        })
    };
    let released = fs::read_to_string(recorded(BASELINE, "metrics.txt")).unwrap();
    let missing = released.lines().filter(|line| !is_exposed(line));
    missing.map(str::to_owned).collect()
}

/// Runs `check`. If `may_wait`, repeats it until it reports nothing or its time has passed.
fn until_empty(may_wait: bool, mut check: impl FnMut() -> Vec<String>) -> Vec<String> {
    let mut missing = Vec::new();
    let _ = eventually(|| {
        missing = check();
        missing.is_empty() || !may_wait
    });
    missing
}

/// A command of the script after the changelog's upgrade steps. Its cluster has several shared pools.
fn upgraded(command: &str) -> String {
    let creates_volumes = ["volume create", "vm create"]
        .iter()
        .any(|it| command.starts_with(it));
    if creates_volumes && !command.contains("--pool") {
        format!("{command} --local")
    } else if command.starts_with("vm snapshot revert") {
        format!("{command} --keep-hardware")
    } else {
        command.to_owned()
    }
}

#[test]
fn a_released_script_finds_every_json_field_and_metric() {
    let lab = Lab::start(3);
    let ups = crate::ups::serve().to_string();
    let second_site = LazyCell::new(|| Lab::start(1));
    fs::write(lab.file("key"), "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==").unwrap();
    fs::write(lab.file("disk.raw"), vec![1; MIB]).unwrap();
    fs::write(lab.file("tools.iso"), [9; 8192]).unwrap();
    fs::write(lab.file("update.efi"), "simulated version 99.0.0 live").unwrap();
    fs::write(lab.file("apply.json"), r#"{"settings":{"memory":128}}"#).unwrap();

    let script = fs::read_to_string(recorded(BASELINE, "lqx-json.txt")).unwrap();
    let (mut output, mut missing) = (Value::Null, Vec::new());
    for step in script.split("\nlqx ").skip(1) {
        let (command, released) = step.split_once('\n').unwrap_or((step, ""));
        let (lab, command) = match command.strip_prefix("@dr ") {
            Some(command) => (&*second_site, command),
            None => (&lab, command),
        };
        let command = upgraded(command)
            .replace("{id}", output[0]["id"].as_str().unwrap_or_default())
            .replace("{code}", output["code"].as_str().unwrap_or_default())
            .replace("{ups}", &ups);
        if command.ends_with("-stdin") {
            let mut lqx = lab.spawn(&format!("{command} -o json"));
            lqx.input(&format!("{PASSPHRASE}\n")).exits(0);
            continue;
        }
        // Some fields of a query appear only after the hosts' next measurement.
        let is_query = command.split(' ').any(|word| QUERIES.contains(&word));
        let lost = until_empty(is_query && missing.is_empty(), || {
            output = lab.json(&command);
            let mut found = BTreeSet::new();
            fields(&output, ".", &mut found);
            let lost = (released.split_whitespace()).filter(|field| !found.contains(*field));
            lost.map(|field| format!("lqx {command}: {field}"))
                .collect()
        });
        missing.extend(lost);
    }
    missing.extend(until_empty(missing.is_empty(), || {
        missing_metrics(text(&lab.json("metrics")["metrics"]))
    }));
    assert!(missing.is_empty(), "{missing:#?}");
}

/// A cluster with the recorded repository `name` as its backup target, and the release's view of
/// the backups and of VM `shop`.
fn with_repository(release: &str, name: &str, passphrase: &str) -> (Lab, Value) {
    let lab = Lab::start(1);
    let exports = lab.file("cluster/exports/backups");
    fs::create_dir_all(&exports).unwrap();
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(recorded(release, "backups.tar.gz"));
    assert!(tar.current_dir(&exports).status().unwrap().success());
    let add = format!("backup target create {name} --nfs nas.invalid:/{name} --passphrase-stdin");
    lab.spawn(&add).input(&format!("{passphrase}\n")).exits(0);
    lab.ok("network create lan --subnet 10.77.0.0/24");
    let expected = fs::read(exports.join("expected.json")).unwrap();
    (lab, serde_json::from_slice(&expected).unwrap())
}

fn backup_id(lab: &Lab, notes: &str) -> String {
    let backups = lab.json("backup list");
    let mut backups = backups.as_array().unwrap().iter();
    text(&backups.find(|it| it["notes"] == notes).unwrap()["id"]).to_owned()
}

fn disk(lab: &Lab, vm: &Value) -> Vec<u8> {
    let volume = text(&vm["disks"][0]["volume"]);
    fs::read(lab.file(&format!("cluster/dev-1/data/volumes/{volume}.raw"))).unwrap()
}

#[test]
fn released_backups_restore_with_their_data_and_settings() {
    RELEASES.into_iter().for_each(restore_backups);
}

fn restore_backups(release: &str) {
    let (lab, expected) = with_repository(release, "archive", PASSPHRASE);
    for released in expected["backups"].as_array().unwrap() {
        let backup = lab.json(&format!(
            "backup show {}",
            backup_id(&lab, text(&released["notes"]))
        ));
        for field in ["created_at", "vm", "vm_name"] {
            assert_eq!(Some(&backup[field]), released.get(field), "{field}");
        }
    }

    let mut data = vec![1; MIB];
    data.resize(4 * MIB, 0);
    for (notes, options) in [("first", "old"), ("second", "shop --keep-identity")] {
        if notes == "second" {
            data[2 * MIB..][..65536].fill(5);
        }
        let id = backup_id(&lab, notes);
        lab.ok(&format!("backup restore {id} --name {options}"));
        let vm = lab.json(&format!("vm show {}", options.split(' ').next().unwrap()));
        assert!(disk(&lab, &vm) == data, "{notes}");
        for (file, content) in [
            ("vars", "variables"),
            ("tpm/state/tpm2-00.permall", "TPM state"),
        ] {
            let path = format!("cluster/dev-1/data/firmware/{}.{file}", text(&vm["id"]));
            let stored = fs::read_to_string(lab.file(&path)).unwrap();
            assert_eq!(stored, format!("{notes} {content}"));
        }
    }
    let restored = lab.json("vm show shop");
    for field in "/uuid /memory /vcpus /boot /tpm /tags /notes /nics/0/mac".split(' ') {
        let released = expected["shop"].pointer(field);
        assert!(released.is_some(), "{field}");
        assert_eq!(restored.pointer(field), released, "{field}");
    }
    lab.prints(0, "vm cloud-init show shop", "10.77.0.6/24");
    lab.ok("vm start shop");
    if release == "b61f664f" {
        crate::compat_level_7::assert_settings(&lab, "shop");
        assert_eq!(restored["guestinfo_keys"], json!(["metadata"]));
    }
    if release != "584e83a" {
        for field in "/machine /rtc_offset_seconds /disks/0/bus /nics/0/model".split(' ') {
            let released = expected["shop"].pointer(field);
            assert!(released.is_some(), "{field}");
            assert_eq!(restored.pointer(field), released, "{field}");
        }
        return;
    }

    // Release 0.2.0 kept the static address of this VM after its only NIC was removed.
    let id = backup_id(&lab, "unplugged");
    lab.ok(&format!(
        "backup restore {id} --name unplugged --keep-identity"
    ));
    let vm = lab.json("vm show unplugged");
    assert_eq!(vm["nics"], json!([]));
    assert!(disk(&lab, &vm) == vec![1; MIB]);
}

#[test]
fn a_repository_whose_passphrase_has_a_byte_order_mark_opens() {
    let (lab, _) = with_repository("584e83a", "marked", &format!("\u{feff}{PASSPHRASE}"));
    let backup = &lab.json("backup list")[0];
    lab.prints(
        0,
        &format!("backup verify {}", text(&backup["id"])),
        "intact",
    );
}
