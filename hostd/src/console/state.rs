//! All that is known; changed only in the loop.
//!
//! ```text
//!   install mode:  Disks ──Enter──► Confirm ──Enter──► Progress ──failed──► Disks
//!   run mode:      Status · VMs · Network · Logs · Power · Join · NICs · Test · Host, by their digits
//! ```

use std::cell::Cell;
use std::collections::VecDeque;

use api::host_network::HostNetwork;
use api::install::{InstallPhase, InstallRequest, InstallStatus};
use api::joining::{JoinPhase, JoinStatus};
use api::system::{LogLine, Mode, PowerAction, System};
use api::users::SetupStatus;
use api::vms::Vm;

use super::action::Action;
use super::event::Event;
use super::keys::{self, Key};
use super::screens::join::JoinForm;
use super::screens::network::NetworkForm;
use super::screens::{TABS, host, logs};

/// Log lines kept for the log screen.
pub const LOG_LINES_MAX: usize = 2000;

/// Which screen is shown.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Screen {
    /// Waiting for the daemon's first answer.
    #[default]
    Waiting,
    /// Pick a disk.
    InstallDisks,
    /// Name the disk again when it is not blank, then install.
    InstallConfirm {
        /// The disk's kernel name.
        disk: String,
        /// It has something on it.
        erase: bool,
        /// What was typed so far.
        typed: String,
    },
    /// The progress bar.
    InstallProgress,
    /// Addresses, fingerprint, setup token, health.
    Status,
    /// The VMs.
    Vms,
    /// The management address.
    Network,
    /// The log.
    Logs,
    /// Restart or switch off.
    Power,
    /// Become part of a cluster.
    Join,
    /// The network adapters.
    Nics,
    /// The network test.
    Test,
    /// Name, keyboard layout and support bundle.
    Host,
}

/// Everything the console knows.
#[derive(Debug, Default)]
pub struct State {
    /// The screen shown.
    pub screen: Screen,
    /// The chosen row of lists.
    pub selected: usize,
    /// How many lines did not fit when a page was last drawn.
    pub overflow: Cell<usize>,
    /// This host.
    pub system: Option<System>,
    /// This host's hardware sensors.
    pub sensors: api::sensors::HostSensors,
    /// Enrolment.
    pub setup: Option<SetupStatus>,
    /// VMs.
    pub vms: Vec<Vm>,
    /// Installer.
    pub install: Option<InstallStatus>,
    /// The operator has turned off the encryption of VM data.
    pub plain_data: bool,
    /// Management address as it is.
    pub network: HostNetwork,
    /// The results of the network test.
    pub checks: Vec<api::verification::VerificationCheck>,
    /// The host name that is being typed.
    pub new_name: String,
    /// The keyboard layout.
    pub layout: &'static str,
    /// Where a support bundle can be saved.
    pub sticks: Vec<hostd_sys::blocks::Block>,
    /// Management address as it is being typed.
    pub network_form: NetworkForm,
    /// How far this host is with joining a cluster.
    pub joining: Option<JoinStatus>,
    /// The cluster to join, as it is being typed.
    pub join_form: JoinForm,
    /// The last log lines.
    pub logs: VecDeque<LogLine>,
    /// The position and filter of the log.
    pub log_view: logs::LogView,
    /// The status line: what came of the last action.
    pub message: Option<String>,
    /// Why the daemon does not answer.
    pub unreachable: Option<String>,
    /// A power action waiting for its second key.
    pub power_armed: Option<PowerAction>,
    /// The armed reboot is a rollback.
    pub rollback_armed: bool,
    /// The forced form of the power action whose refusal is shown.
    pub force_offered: Option<Action>,
}

impl State {
    /// Takes one event in; what has to be asked of the API in turn is returned.
    pub fn on(&mut self, event: Event) -> Option<Action> {
        match event {
            Event::Key(key) => return keys::translate(key).and_then(|key| self.on_key(key)),
            Event::Resize | Event::SignIn(..) | Event::CodeRequired(_) | Event::TerminalGone(_) => {
            }
            Event::System(system) => {
                self.unreachable = None;
                if self.screen == Screen::Waiting {
                    self.screen = match system.mode {
                        Mode::Install => Screen::InstallDisks,
                        Mode::Run => Screen::Status,
                    };
                }
                self.system = Some(*system);
            }
            Event::Sensors(sensors) => self.sensors = *sensors,
            Event::Setup(setup) => self.setup = Some(setup),
            Event::Vms(vms) => {
                self.vms = vms;
                if self.screen == Screen::Vms {
                    self.selected = self.selected.min(self.vms.len().saturating_sub(1));
                }
            }
            Event::Install(status) => self.on_install(status),
            Event::Network(network) => {
                if self.network.settings != network.settings {
                    self.network_form = NetworkForm::from_settings(&network.settings);
                }
                self.network = *network;
            }
            Event::Tested(report) => {
                let totals = format!("{} passed, {} failed", report.passed, report.failed);
                self.message = Some(format!("{totals}. Only configured servers are tested."));
                self.checks = report.checks;
            }
            Event::Devices(layout, sticks) => (self.layout, self.sticks) = (layout, sticks),
            Event::Joining(status) => self.joining = Some(status),
            Event::Found(cluster) => self.join_form.found(cluster),
            Event::Logs(lines) => {
                let first = lines.first()?.seq;
                self.logs.retain(|line| line.seq < first);
                self.logs.extend(lines);
                let over = self.logs.len().saturating_sub(LOG_LINES_MAX);
                self.logs.drain(..over);
            }
            Event::Accepted(sentence) => {
                self.new_name.clear();
                self.message = Some(sentence);
            }
            Event::Refused(error) => {
                self.message = Some(format!("{}. {}", error.message, error.hint));
                if self.screen == Screen::InstallProgress {
                    self.screen = Screen::InstallDisks;
                }
            }
            Event::Unsafe(action, error) => {
                self.message = Some(format!("{}. {}", error.message, error.hint));
                let host = self
                    .system
                    .as_ref()?
                    .host
                    .filter(|_| self.screen == Screen::Power)?;
                self.force_offered = match *action {
                    Action::Power(power) => Some(Action::PowerForce(host, power)),
                    Action::Rollback(_) => Some(Action::RollbackForce(host)),
                    _ => None,
                };
            }
            Event::Unreachable(why) => self.unreachable = Some(why),
        }
        None
    }

    fn on_install(&mut self, status: InstallStatus) {
        match &status.phase {
            InstallPhase::Running { .. } | InstallPhase::Done => {
                self.screen = Screen::InstallProgress
            }
            // Once, when it has failed anew: an unattended install may fail before anybody has seen it run.
            InstallPhase::Failed { step, error }
                if self.install.as_ref().map(|install| &install.phase) != Some(&status.phase) =>
            {
                self.message = Some(format!(
                    "{step:?} failed: {}. {}",
                    error.message, error.hint
                ));
                if self.screen == Screen::InstallProgress {
                    self.screen = Screen::InstallDisks;
                }
            }
            InstallPhase::Failed { .. } | InstallPhase::Waiting => {}
        }
        self.selected = match self.screen {
            Screen::InstallDisks => self.selected.min(status.disks.len().saturating_sub(1)),
            _ => self.selected,
        };
        self.install = Some(status);
    }

    pub(super) fn on_key(&mut self, key: Key) -> Option<Action> {
        match &mut self.screen {
            Screen::Waiting => None,
            Screen::InstallProgress => match (key, &self.install.as_ref()?.phase) {
                (
                    Key::Enter,
                    InstallPhase::Running {
                        step: api::install::InstallStep::Reboot,
                        ..
                    },
                ) => Some(Action::Power(PowerAction::Reboot)),
                _ => None,
            },
            Screen::InstallDisks => {
                self.on_key_disks(key);
                self.install
                    .as_ref()?
                    .awaits_seed
                    .then_some(Action::SeedCancel)
            }
            Screen::InstallConfirm { .. } => self.on_key_confirm(key),
            Screen::Network => self.on_key_network(key),
            Screen::Test if key == Key::Enter => {
                self.checks.clear();
                self.system.as_ref()?.host.map(Action::NetworkTest)
            }
            Screen::Status | Screen::Test => {
                self.navigate(key, self.overflow.get() + 1);
                None
            }
            Screen::Logs => {
                logs::on_key(self, key);
                None
            }
            Screen::Nics => {
                if key == Key::Enter {
                    let nic = self.network.nics.get(self.selected)?;
                    self.network_form.choose(&nic.name);
                    self.screen = Screen::Network;
                }
                self.navigate(key, self.network.nics.len());
                None
            }
            Screen::Host => host::on_key(self, key),
            Screen::Vms => self.on_key_vms(key),
            Screen::Power => self.on_key_power(key),
            Screen::Join => self.on_key_join(key),
        }
    }

    /// Whether the machine runs the installer, which has no tabs.
    pub(super) fn is_installer(&self) -> bool {
        self.install.is_some() || matches!(&self.system, Some(it) if it.mode == Mode::Install)
    }

    /// Moves within `rows` rows, or to another screen.
    pub(super) fn navigate(&mut self, key: Key, rows: usize) {
        self.move_selection(key, rows);
        self.switch(key);
    }

    /// The digits choose a screen.
    pub(super) fn switch(&mut self, key: Key) {
        let screen = match (key, self.is_installer()) {
            (Key::Back, true) => Screen::InstallDisks,
            (Key::Char('l'), true) => Screen::Logs,
            (Key::Char('n'), true) => Screen::Network,
            (Key::Char('r'), true) => Screen::Power,
            (Key::Back, false) => Screen::Status,
            (Key::Char(digit @ '1'..='9'), false) => TABS[digit as usize - '1' as usize].1.clone(),
            _ => return,
        };
        self.selected = 0;
        self.message = None;
        (self.power_armed, self.force_offered) = (None, None);
        self.new_name.clear();
        self.screen = screen;
    }

    pub(super) fn move_selection(&mut self, key: Key, rows: usize) {
        let wanted = self.selected.saturating_add_signed(key.rows());
        self.selected = wanted.min(rows.saturating_sub(1));
    }

    /// Whether the installer refuses this disk as a member of a firmware RAID.
    pub(super) fn is_firmware_raid(&self, disk: &str) -> bool {
        let mut members = self.install.iter().flat_map(|it| &it.firmware_raid_disks);
        members.any(|it| it == disk)
    }

    fn on_key_disks(&mut self, key: Key) {
        let disks = self
            .install
            .as_ref()
            .map_or(&[][..], |install| &install.disks);
        if let (Key::Enter, Some(disk)) = (key, disks.get(self.selected)) {
            if self.is_firmware_raid(&disk.name) {
                let why = "Firmware RAID is not supported: the install would not be mirrored.";
                self.message = Some(why.to_owned());
                return;
            }
            self.screen = Screen::InstallConfirm {
                disk: disk.name.clone(),
                erase: !disk.blank,
                typed: String::new(),
            };
            self.message = None;
            return;
        }
        let rows = disks.len();
        self.navigate(key, rows);
    }

    fn on_key_confirm(&mut self, key: Key) -> Option<Action> {
        let Screen::InstallConfirm { disk, erase, typed } = &mut self.screen else {
            return None;
        };
        match key {
            Key::Back => self.screen = Screen::InstallDisks,
            Key::Erase => {
                typed.pop();
            }
            Key::Next => self.plain_data = !self.plain_data,
            Key::Char(c) if typed.len() < 64 => typed.push(c),
            Key::Enter if *typed == *disk => {
                let request = InstallRequest {
                    disk: disk.clone(),
                    erase: erase.then(|| disk.clone()),
                    hostname: None,
                    network: None,
                    dry_run: false,
                    join: None,
                    contribute_blank_disks: false,
                    encrypt_data: self.plain_data.then_some(false),
                };
                self.screen = Screen::InstallProgress;
                return Some(Action::Install(request));
            }
            Key::Enter => {
                self.message = Some(format!(
                    "type the disk's name, `{disk}`, to continue, or press Esc to go back"
                ))
            }
            _ => {}
        }
        None
    }

    fn on_key_vms(&mut self, key: Key) -> Option<Action> {
        let vm = self.vms.get(self.selected).map(|vm| vm.id.to_string());
        match (key, vm) {
            (Key::Char('s'), Some(vm)) => return Some(Action::VmStart(vm)),
            (Key::Char('o'), Some(vm)) => return Some(Action::VmStop(vm)),
            _ => self.navigate(key, self.vms.len()),
        }
        None
    }

    fn on_key_network(&mut self, key: Key) -> Option<Action> {
        match key {
            Key::Back => {
                self.network_form = NetworkForm::from_settings(&self.network.settings);
                self.switch(key);
                None
            }
            Key::Char('?') => {
                (self.screen, self.selected) = (Screen::Nics, 0);
                None
            }
            Key::Enter => match self.network_form.settings() {
                Ok(settings) => Some(Action::NetworkSet(settings)),
                Err(why) => {
                    self.message = Some(why);
                    None
                }
            },
            _ => {
                self.network_form.on(key);
                None
            }
        }
    }

    fn on_key_join(&mut self, key: Key) -> Option<Action> {
        let phase = self.joining.as_ref().map(|joining| joining.phase);
        match (phase, key) {
            (Some(JoinPhase::Idle), Key::Back) if self.join_form.back() => None,
            (Some(JoinPhase::Idle), Key::Enter) => self.join_form.enter(),
            (Some(JoinPhase::Idle), Key::Up | Key::Down) => {
                let found = self.joining.iter().flat_map(|joining| &joining.found);
                let found: Vec<_> = found.cloned().collect();
                self.join_form.choose(key, &found);
                None
            }
            (Some(JoinPhase::Idle), Key::Char(_) | Key::Erase) => {
                self.join_form.on(key);
                None
            }
            (Some(JoinPhase::Asking | JoinPhase::Pending), Key::Char('c')) => {
                Some(Action::JoinCancel)
            }
            _ => {
                self.switch(key);
                None
            }
        }
    }

    fn on_key_power(&mut self, key: Key) -> Option<Action> {
        let forced = self.force_offered.take();
        let wanted = match key {
            Key::Char('f') => return forced,
            Key::Char('b') if self.is_installer() => return None,
            Key::Char('r' | 'b') => PowerAction::Reboot,
            Key::Char('o') => PowerAction::PowerOff,
            Key::Enter if self.rollback_armed => {
                self.power_armed.take()?;
                return self.system.as_ref()?.host.map(Action::Rollback);
            }
            Key::Enter => return self.power_armed.take().map(Action::Power),
            _ => {
                self.switch(key);
                return None;
            }
        };
        self.power_armed = Some(wanted);
        self.rollback_armed = key == Key::Char('b');
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::hosts::DiskInfo;

    fn installer(blank: bool) -> State {
        let disk = DiskInfo {
            name: "vda".into(),
            size_bytes: 8 << 30,
            blank,
            ..DiskInfo::default()
        };
        let mut state = State {
            screen: Screen::InstallDisks,
            ..State::default()
        };
        state.on(Event::Install(InstallStatus {
            version: "0.1.0".into(),
            disks: vec![disk],
            phase: InstallPhase::Waiting,
            uefi: true,
            awaits_seed: false,
            firmware_raid_disks: Vec::new(),
        }));
        state
    }

    fn type_text(state: &mut State, text: &str) -> Option<Action> {
        let mut last = None;
        for c in text.chars() {
            last = state.on_key(if c == '\n' { Key::Enter } else { Key::Char(c) });
        }
        last
    }

    #[test]
    fn an_unattended_install_that_failed_before_anybody_looked_says_why_once() {
        let mut state = installer(false);
        let mut status = state.install.clone().unwrap();
        status.phase = InstallPhase::Failed {
            step: api::install::InstallStep::Check,
            error: api::ApiError::new(api::ErrorCode::ConsentRequired, "vda is not blank", "h"),
        };
        state.on(Event::Install(status.clone()));
        let message = state.message.take().unwrap();
        assert!(
            message.contains("Check failed: vda is not blank"),
            "{message}"
        );
        state.on(Event::Install(status));
        assert_eq!(state.message, None);
    }

    #[test]
    fn a_disk_is_installed_only_after_its_name_was_typed() {
        let mut state = installer(false);
        assert_eq!(type_text(&mut state, "\nvdb\n"), None);
        assert_eq!(type_text(&mut state, ""), None);
        state.on_key(Key::Erase);
        let action = type_text(&mut state, "a\n");
        let Some(Action::Install(request)) = action else {
            panic!("{action:?}")
        };
        assert_eq!(
            (request.disk.as_str(), request.erase.as_deref()),
            ("vda", Some("vda"))
        );
    }

    #[test]
    fn a_blank_disk_needs_no_consent_to_erase() {
        let mut state = installer(true);
        let Some(Action::Install(request)) = type_text(&mut state, "\nvda\n") else {
            panic!("not installed")
        };
        assert_eq!((request.erase, request.encrypt_data), (None, None));
    }

    #[test]
    fn tab_turns_the_encryption_of_data_off() {
        let mut state = installer(true);
        state.on_key(Key::Enter);
        state.on_key(Key::Next);
        let Some(Action::Install(request)) = type_text(&mut state, "vda\n") else {
            panic!("not installed")
        };
        assert_eq!(request.encrypt_data, Some(false));
    }

    #[test]
    fn the_installer_offers_no_rollback() {
        let mut state = installer(true);
        type_text(&mut state, "rb");
        let screen = crate::console::screens::testing::rendered(&state);
        assert!(screen.contains("Press r to restart"), "{screen}");
        assert!(
            !screen.contains("roll") && !screen.contains("HA"),
            "{screen}"
        );
    }

    #[test]
    fn power_needs_two_keys_and_another_screen_disarms() {
        let mut state = State {
            screen: Screen::Power,
            ..State::default()
        };
        assert_eq!(type_text(&mut state, "\n"), None);
        assert_eq!(type_text(&mut state, "r15\n"), None);
        assert_eq!(
            type_text(&mut state, "o\n"),
            Some(Action::Power(PowerAction::PowerOff))
        );
    }
}
