//! Bandwidth limits, and the host's cache of the index.

use std::time::{Duration, Instant};

use super::*;

#[test]
fn a_restore_overtakes_a_prune_that_is_rewriting_packs() {
    let lab = Lab::start(1);
    let mut disk = noise(1, 48 * MIB);
    fs::write(lab.file("root.raw"), &disk).unwrap();
    lab.ok("vm create web --image root.raw");
    add_target(&lab, PASSPHRASE, 0);
    let old = lab.json("backup create web");
    (disk.iter_mut().step_by(3 * MIB)).for_each(|it| *it ^= 1);
    fs::write(volume_file(&lab, "web"), &disk).unwrap();
    let new = text(&lab.json("backup create web")["id"]).to_owned();
    lab.ok("backup target set vault --upload-limit 1M");
    lab.ok(&format!("backup delete {} --purge", text(&old["id"])));
    let locks = lab.file(REPOSITORY).join("locks");
    assert!(eventually(|| !files_below(&locks).is_empty()));

    lab.ok(&format!("backup restore {new} --name copy"));
    let is_pruned = || !lab.json("backup target show vault")["pruned_at"].is_null();
    assert!(!is_pruned());
    assert!(fs::read(volume_file(&lab, "copy")).unwrap() == disk);
    assert!(
        eventually(|| !files_below(&locks).is_empty() || is_pruned()),
        "the prune starts again"
    );
}

#[test]
fn backups_and_restores_keep_to_the_limits_of_their_target() {
    let lab = Lab::start(1);
    let disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup target set vault --upload-limit 4M --download-limit 4M");
    lab.prints(0, "backup target show vault", "4 MiB/s per host");
    // Each transfers 8 MiB.
    let started = Instant::now();
    let backup = lab.json("backup create web");
    assert!(started.elapsed() >= Duration::from_secs(2));
    let started = Instant::now();
    lab.ok(&format!(
        "backup restore {} --name copy",
        text(&backup["id"])
    ));
    assert!(started.elapsed() >= Duration::from_secs(2));
    assert!(fs::read(volume_file(&lab, "copy")).unwrap() == disk);

    lab.ok("backup target set vault --upload-limit 0");
    let target = lab.json("backup target show vault");
    assert!(target["upload_mib_per_second"].is_null());
    assert_eq!(target["download_mib_per_second"], 4);
    let cache = lab.file("cluster/dev-1/data/backup-cache");
    assert!(cache.join(text(&target["repository"])).exists());
    lab.prints(
        1,
        "backup target set vault --undelete-days 1",
        "only an S3 target",
    );
}

#[test]
fn the_backup_of_a_further_vm_surveys_neither_the_index_nor_the_other_backups() {
    let lab = Lab::start(1);
    create_web(&lab);
    lab.ok("vm create db --disk-size 8M");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup create web");
    let cache = files_below(&lab.file("cluster/dev-1/data/backup-cache")).remove(0);
    let before = fs::read(&cache).unwrap();
    fs::remove_file(&files_below(&lab.file(REPOSITORY).join("snapshots"))[0]).unwrap();
    lab.ok("backup create db");
    assert!(fs::read(&cache).unwrap() == before && alerts(&lab).is_empty());
    lab.ok("backup create web");
    assert_eq!(alerts(&lab), ["backup_missing"]);
}
