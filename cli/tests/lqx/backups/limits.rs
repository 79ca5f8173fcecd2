//! Bandwidth limits, and the host's cache of the index.

use std::time::{Duration, Instant};

use super::*;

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
