//! Seed volumes that appear late, or that are themselves the seed's target.

use tokio::time::timeout;

use super::*;

#[tokio::test(start_paused = true)]
async fn a_late_seed_counts_until_a_key_is_pressed_and_never_erases_itself() {
    if !have(&["mkfs.vfat", "mcopy"]) {
        return;
    }
    // Ends between two passes of the search.
    let minute = Duration::from_millis(60_500);
    let machine = FakeMachine::new();
    let (idle, attended) = (machine.installer(), machine.installer());
    let (mut search, mut cancelled) = (Box::pin(idle.find_seed()), Box::pin(attended.find_seed()));
    timeout(minute, &mut search).await.unwrap_err();
    timeout(minute, &mut cancelled).await.unwrap_err();
    attended.cancel_seed_search();

    let stick = machine.disk("sda", DISK_LEN_MIN, "stick");
    let file = machine.folder.path().join("seed.toml");
    fs::write(&file, "[install]\ndisk = 'sda'\nerase = 'sda'").unwrap();
    let (stick, file) = (stick.to_str().unwrap(), file.to_str().unwrap());
    run("mkfs.vfat", &["-n", "LQX_SEED", stick]);
    run("mcopy", &["-i", stick, file, "::/seed.toml"]);
    assert_eq!(cancelled.await.unwrap(), None);
    let seed = timeout(minute, search).await.unwrap().unwrap().unwrap();

    let error = idle.unattended(seed).await.unwrap_err();
    assert_eq!(error.message, "sda holds the seed");
}
