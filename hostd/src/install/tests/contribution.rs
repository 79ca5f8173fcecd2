//! The file that offers an installed host's blank disks to the replicated pool.

use super::*;
use crate::config::CONTRIBUTE_DISKS_FILE;

#[tokio::test]
async fn the_state_partition_has_the_file_only_if_the_seed_asks_for_it() {
    if !have(&MAKERS) || !have(&MEDIUM_MAKERS) {
        return;
    }
    for contribute in [false, true] {
        let machine = FakeMachine::new();
        machine.medium("sr0", "0.1.0");
        let target = machine.disk("vda", DISK_LEN_MIN, "S-1");
        let text = format!("[install]\ndisk='vda'\n[storage]\ncontribute_blank_disks={contribute}");
        let seed = Seed::parse(&text, "test").unwrap();
        machine.installer().unattended(seed).await.unwrap();

        let table = Table::read(&Device::open(&target).unwrap(), 512).unwrap();
        let state = table.only(TYPE_STATE).unwrap().start;
        let place = format!("{}?offset={state}", target.display());
        let files = run("debugfs", &["-R", "ls", &place]);
        assert!(files.contains("host.toml"), "{files}");
        assert_eq!(files.contains(CONTRIBUTE_DISKS_FILE), contribute, "{files}");
    }
}
