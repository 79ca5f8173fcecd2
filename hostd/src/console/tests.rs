//! Tests that press keys and read the screen. They print each screen that they check.

use api::host_network::{HostNetwork, NicStatus};
use api::system::{AddressMode, LogLine};
use api::units::Millis;
use serde_json::{from_value, json};

use super::action::Action;
use super::event::Event;
use super::keys::Key;
use super::screens::status::tests::system;
use super::screens::testing::rendered;
use super::state::State;

/// A host with more NICs than fit on the screen.
fn host() -> State {
    let nic = |number: u8| NicStatus {
        name: format!("eno{number}"),
        mac: format!("02:00:00:00:00:{number:02}"),
        carrier: number == 1,
        speed_mbps: Some(2500),
        switch_port: (number == 1).then(|| "Eth1/7 on tor-a".into()),
        ..NicStatus::default()
    };
    let (mut state, mut system) = (State::default(), system());
    system.hosts = 3;
    system.host = Some(api::ids::HostId(uuid::Uuid::nil()));
    state.on(Event::System(Box::new(system)));
    state.on(Event::Network(Box::new(HostNetwork {
        nics: (1..=16).map(nic).collect(),
        nic: Some("eno1".into()),
        address: Some("192.0.2.7/24".into()),
        gateway: Some("192.0.2.1".into()),
        ..HostNetwork::default()
    })));
    state
}

/// Returns the last key's action. `<` and `>` are Page Up and Page Down.
fn press(state: &mut State, keys: &str) -> Option<Action> {
    let mut action = None;
    for key in keys.chars() {
        action = state.on_key(match key {
            '\n' => Key::Enter,
            '\t' => Key::Next,
            '<' => Key::PageUp,
            '>' => Key::PageDown,
            key => Key::Char(key),
        });
    }
    action
}

#[track_caller]
fn shows(state: &State, parts: &[&str]) -> String {
    let screen = rendered(state);
    println!("{screen}");
    for part in parts {
        assert!(screen.contains(part), "`{part}` is missing");
    }
    screen
}

#[test]
fn problems_come_first_and_the_rest_of_the_status_scrolls() {
    let mut state = host();
    shows(
        &state,
        &[
            "Acme R1, serial number SN42",
            "00:01  link up",
            "192.0.2.7/24 (DHCP)",
            "Gateway      192.0.2.1",
            "3 hosts, NO QUORUM",
            "9 Host",
            "Problem      this host has no quorum",
        ],
    );
    let problem = json!({"code": "no_link", "cause": "no cable", "since": 0, "next": "plug it in"});
    state.system.as_mut().unwrap().conditions = vec![from_value(problem).unwrap(); 8];
    shows(
        &state,
        &["no_link: no cable", "Remedy     plug it in", "↓ more"],
    );
    press(&mut state, ">>>");
    shows(&state, &["9 total"]);
}

#[test]
fn a_chosen_nic_and_an_address_typed_in_dhcp_mode_are_applied() {
    let mut state = host();
    press(&mut state, "3?");
    shows(&state, &["2.5 Gbit/s", "Eth1/7 on tor-a", "00:02  NO LINK"]);
    press(&mut state, ">>");
    shows(&state, &["eno16"]);
    let Some(Action::NetworkSet(settings)) = press(&mut state, "\n\t\t192.0.2.8/24\n") else {
        panic!("{}", rendered(&state));
    };
    shows(&state, &["Mode             static"]);
    assert_eq!(settings.nic.as_deref(), Some("eno16"));
    assert_ne!(settings.address, AddressMode::Dhcp);
}

#[test]
fn the_log_wraps_filters_and_holds_its_position() {
    let entry = |seq: u64| LogLine {
        seq,
        at: Millis(seq * 1000),
        level: if seq == 3 { "warn" } else { "info" }.into(),
        message: format!("Entry {seq}: \x1b[2J{} end", "ä".repeat(60)),
    };
    let mut state = host();
    state.on(Event::Logs((1..=50).map(entry).collect()));
    press(&mut state, "4");
    shows(&state, &["01-01 00:00:50 info  Entry 50:", "·[2J", "ä end"]);
    press(&mut state, "<");
    state.on(Event::Logs(vec![entry(51)]));
    assert!(!shows(&state, &["Entry 42:", "9 newer"]).contains("Entry 43:"));
    for filter in ["/warn\n", "/ENTRY 3:\n"] {
        press(&mut state, filter);
        assert_eq!(shows(&state, &["Entry 3:"]).matches("Entry").count(), 1);
    }
    // The daemon has restarted.
    state.on(Event::Logs(vec![entry(1)]));
    assert_eq!(state.logs, [entry(1)]);
}

#[test]
fn the_host_screen_renames_and_offers_no_bundle_without_a_stick() {
    let mut state = host();
    assert_eq!(press(&mut state, "919\n"), None);
    let renamed = press(&mut state, "rack-1\n");
    assert!(matches!(renamed, Some(Action::Rename(_, name)) if name.as_str() == "rack-1"));
    assert_eq!(press(&mut state, ">\n"), Some(Action::NextLayout));
    shows(&state, &["insert a USB stick"]);
    press(&mut state, "19");
    shows(&state, &["New host name    _"]);
}

#[test]
fn every_screen_is_drawn_on_a_terminal_of_any_size() {
    for (digit, size) in (1..=9).flat_map(|digit| [1, 12, 200].map(|size| (digit, size))) {
        let mut state = host();
        press(&mut state, &format!("{digit}>"));
        let backend = ratatui::backend::TestBackend::new(size, size);
        let mut terminal = ratatui::Terminal::new(backend).unwrap();
        terminal
            .draw(|frame| super::screens::draw(&state, frame))
            .unwrap();
        assert!(size < 200 || terminal.backend().to_string().contains("9 Host"));
    }
}

#[test]
fn an_accepted_name_leaves_the_field() {
    let mut state = host();
    press(&mut state, "9alpha\n");
    state.on(Event::Accepted("The host is renamed.".into()));
    assert_eq!(press(&mut state, "1\n"), None);
}
