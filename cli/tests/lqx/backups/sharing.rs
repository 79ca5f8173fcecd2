//! A repository that another cluster uses, or that returns to an earlier copy.

use super::*;

fn back_up(lab: &Lab) -> String {
    text(&lab.json("backup create web")["id"]).to_owned()
}

fn copy(from: &Path, to: &Path) {
    for file in files_below(from) {
        let copy = to.join(file.strip_prefix(from).unwrap());
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(file, copy).unwrap();
    }
}

#[test]
fn another_cluster_respects_protection_and_its_deletions_are_reported() {
    let (lab, other) = (Lab::start(1), Lab::start(1));
    create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let [early, late, plain] = [(); 3].map(|()| back_up(&lab));
    lab.ok(&format!("backup set {early} --protected yes"));
    fs::create_dir_all(other.file(REPOSITORY).parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(lab.file(REPOSITORY), other.file(REPOSITORY)).unwrap();
    add_target(&other, PASSPHRASE, 0);
    lab.ok(&format!("backup set {late} --protected yes"));
    for id in [&early, &late] {
        other.prints(1, &format!("backup delete {id} --purge"), "is protected");
        assert_eq!(other.json(&format!("backup show {id}"))["protected"], true);
        lab.ok(&format!("backup verify {id}"));
    }

    other.ok(&format!("backup delete {plain} --purge"));
    let next = back_up(&lab);
    lab.ok(&format!("backup verify {next}"));
    assert_eq!(alerts(&lab), ["backup_missing"]);
    lab.ok(&format!("backup set {late} --protected no"));
    lab.ok(&format!("backup delete {late} --purge"));
    for cluster in [&lab, &other, &other] {
        cluster.ok("backup target rescan vault");
        assert!(alerts(cluster).is_empty());
    }
    assert_eq!(
        [&lab, &other].map(|it| it.names("backup list").len()),
        [2, 2]
    );
}

#[test]
fn backups_into_an_earlier_or_incomplete_copy_are_restorable() {
    let lab = Lab::start(1);
    create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let vault = lab.file(REPOSITORY);
    let [earlier, moved] = ["earlier", "moved"].map(|it| vault.with_file_name(it));
    let first = back_up(&lab);
    copy(&vault, &earlier);
    let disk = noise(2, 16 * MIB);
    fs::write(volume_file(&lab, "web"), &disk).unwrap();
    let second = back_up(&lab);
    for id in [&first, &second] {
        lab.ok(&format!("backup set {id} --protected yes"));
    }
    let phase = |id: &str| lab.json(&format!("backup show {id}"))["phase"].clone();
    let assert_restorable = |name: &str| {
        lab.ok(&format!("backup restore {} --name {name}", back_up(&lab)));
        assert!(fs::read(volume_file(&lab, name)).unwrap() == disk);
    };

    copy(&vault, &moved);
    fs::remove_dir_all(moved.join("data")).unwrap();
    copy(&earlier.join("data"), &moved.join("data"));
    lab.ok("backup target set vault --nfs nas.invalid:/moved");
    assert_eq!([phase(&first), phase(&second)], ["ready", "damaged"]);
    assert_restorable("after-move");

    fs::remove_dir_all(&moved).unwrap();
    copy(&earlier, &moved);
    assert_restorable("after-rollback");
    assert!(alerts(&lab).contains(&"backup_missing".to_owned()));
    assert_eq!(files_below(&moved.join("protected")).len(), 2);
    lab.prints(0, "backup target rescan vault", "backups: 3");
    assert_eq!([phase(&first), phase(&second)], ["ready", "damaged"]);
}
