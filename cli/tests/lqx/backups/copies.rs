//! Repositories that stock restic has copied or changed.

use std::process::Command;

use super::*;

#[test]
#[ignore = "runs restic three times"]
fn backups_restore_after_restic_copy_and_restic_tag() {
    let lab = Lab::start(1);
    let disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let original = lab.json("backup create web");
    let id = text(&original["id"]);
    lab.ok(&format!("backup set {id} --protected yes"));
    let (vault, offsite) = (
        lab.file(REPOSITORY),
        lab.file("cluster/exports/backups/offsite"),
    );
    let restic = |repository: &Path, arguments: &[&str]| {
        let status = Command::new("restic")
            .env("RESTIC_REPOSITORY", repository)
            .env("RESTIC_PASSWORD", PASSPHRASE)
            .env("RESTIC_FROM_PASSWORD", PASSPHRASE)
            .arg("--no-cache")
            .args(arguments)
            .status();
        assert!(status.expect("restic is installed").success());
    };
    let restores = |backup: &str, name: &str| {
        lab.ok(&format!("backup restore {backup} --name {name}"));
        assert!(fs::read(volume_file(&lab, name)).unwrap() == disk);
    };

    restic(&offsite, &["init"]);
    restic(&offsite, &["copy", "--from-repo", vault.to_str().unwrap()]);
    let added = lab
        .spawn("backup target add offsite --nfs nas.invalid:/offsite --passphrase-stdin")
        .input(&format!("{PASSPHRASE}\n"))
        .exits(0);
    assert!(added.contains("backups: 1"), "{added}");
    let backups = lab.json("backup list");
    let copy = backups.as_array().unwrap().iter().find(|it| it["id"] != id);
    restores(text(&copy.unwrap()["id"]), "from-copy");

    restic(&vault, &["tag", "--add", "yearly"]);
    lab.prints(0, "backup target rescan vault", "backups: 1");
    let tagged = lab.json(&format!("backup show {id}"));
    assert_ne!(tagged["snapshot"], original["snapshot"]);
    assert_eq!(tagged["protected"], true);
    restores(id, "from-tagged");
}
