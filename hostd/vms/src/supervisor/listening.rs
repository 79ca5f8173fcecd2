//! Listens to guests' agents: whether one has answered since its VM's process began, and whether its guest hangs by now. Nobody tells of
//! either, so they are asked again and again.
//!
//! ```text
//!   silent since it began ──answers──► well ──for a minute it neither answers nor does anything──► hangs
//!            ▲                          │ ▲                                                          │
//!            └─nobody has its port open─┘ └───────────────────── it does something ──────────────────┘
//! ```
//! Each look also thaws file systems that are frozen although no snapshot or user needs that. This
//! covers a daemon that died, a migration, a resumed VM and a freeze that completed too late.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::guests::{GuestAgentProvider, GuestFileSystem, GuestInterface};
use api::ids::VmId;
use hostd_sys::report::chain;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{AGENT_WITHIN, Entry, Shared, Supervisors};
use crate::agent::{self, Agent, AgentError, known};
use crate::counters;
use crate::launch::VmFolder;

/// How long to wait between two questions to who has not answered yet: a tenth of the time that it was asked for in vain, but no less and no
/// more than this.
const ASK_AGAIN_MIN: Duration = Duration::from_secs(1);
const ASK_AGAIN_MAX: Duration = Duration::from_secs(60);
/// How often to look at a guest whose agent has answered.
const LOOK_EVERY: Duration = Duration::from_secs(10);
/// A guest hangs when it was looked at so often and had not even done anything since the time before. Looks are counted, not minutes: while
/// this daemon or its host stands still there are none.
const IDLE_LOOKS: u32 = 5;
/// Every third look also asks for the guest's addresses.
const LOOKS_PER_ADDRESS_QUERY: u64 = 3;

/// For as long as a VM's process lives: it ends with the VM's entry.
pub(super) async fn listen(shared: Arc<Shared>, vm: VmId, folder: VmFolder) {
    // A daemon that finds many VMs does not look at all of them at the same time.
    let apart = LOOK_EVERY.mul_f64((vm.0.as_u128() % 1000) as f64 / 1000.0);
    loop {
        if !shared.has_answered(vm) {
            answers(&folder).await;
            shared.note_answer(vm, &folder);
        }
        sleep(apart).await;
        attend(&shared, vm, &folder).await;
        answers(&folder).await;
    }
}

impl Supervisors {
    /// See [`crate::VmProcesses::lacks_agent`].
    pub(crate) fn lacks_agent(&self, vm: VmId) -> bool {
        self.shared.with(vm, |entry| entry.process.agent_answered) == Some(false)
    }

    /// See [`crate::VmProcesses::guest_interfaces`].
    pub(crate) fn guest_interfaces(&self, vm: VmId) -> Vec<GuestInterface> {
        let vms = self.shared.vms();
        let entry = vms.get(&vm);
        entry.map_or_else(Vec::new, |entry| entry.guest.interfaces.clone())
    }

    /// See [`crate::VmProcesses::guest_file_systems`].
    pub(crate) fn guest_file_systems(&self, vm: VmId) -> Vec<GuestFileSystem> {
        let mut vms = self.shared.vms();
        vms.get_mut(&vm).map_or_else(Vec::new, |entry| {
            entry.guest.wants_file_systems = true;
            entry.guest.file_systems.clone()
        })
    }

    /// See [`crate::VmProcesses::agent`].
    pub(crate) async fn connect_agent(&self, vm: VmId) -> std::io::Result<UnixStream> {
        let folder = VmFolder::of(&self.shared.config.run, vm);
        let (stream, provider) = agent::connect(&folder, self.shared.pinned(vm)).await?;
        self.shared.set_provider(vm, provider);
        Ok(stream)
    }

    /// See [`crate::VmProcesses::allow_freeze`].
    pub fn allow_freeze(&self, vm: VmId, duration: Duration) {
        if let Some(entry) = self.shared.vms().get_mut(&vm) {
            entry.guest.frozen_until = Some(Instant::now() + duration);
        }
    }
}

impl Entry {
    pub(super) fn is_frozen_by_user(&self) -> bool {
        self.guest
            .frozen_until
            .is_some_and(|until| Instant::now() < until)
    }
}

impl Shared {
    /// Wakes no reconciler: nothing depends on a guest's addresses.
    fn set_interfaces(&self, vm: VmId, interfaces: Vec<GuestInterface>) {
        if let Some(entry) = self.vms().get_mut(&vm) {
            entry.guest.interfaces = interfaces;
        }
    }

    /// Forgets the last report, unless a reader wants the next one.
    async fn update_file_systems(&self, vm: VmId, agent: &mut Agent<UnixStream>) {
        let take = |entry: &mut Entry| std::mem::take(&mut entry.guest.wants_file_systems);
        let is_wanted = self.vms().get_mut(&vm).is_some_and(take);
        let mut all = None;
        if is_wanted && let Ok(Ok(reply)) = timeout(AGENT_WITHIN, agent.file_systems()).await {
            all = reply;
        }
        self.set_file_systems(vm, all.unwrap_or_default());
    }

    async fn update_guest_name(&self, vm: VmId, agent: &mut Agent<UnixStream>) {
        let take = |entry: &mut Entry| std::mem::take(&mut entry.guest.wants_name);
        let is_wanted = self.vms().get_mut(&vm).is_some_and(take);
        if is_wanted && let Ok(Ok(name)) = timeout(AGENT_WITHIN, agent.host_name()).await {
            self.update(vm, |entry| entry.guest.name = name);
        }
    }

    fn set_file_systems(&self, vm: VmId, file_systems: Vec<GuestFileSystem>) {
        if let Some(entry) = self.vms().get_mut(&vm) {
            entry.guest.file_systems = file_systems;
        }
    }

    /// The provider does not change during a freeze.
    fn pinned(&self, vm: VmId) -> Option<GuestAgentProvider> {
        let provider = self.vms().get(&vm)?.guest.provider;
        provider.filter(|_| self.may_stay_frozen(vm))
    }

    fn set_provider(&self, vm: VmId, provider: GuestAgentProvider) {
        if let Some(entry) = self.vms().get_mut(&vm) {
            entry.guest.provider = Some(provider);
        }
    }

    fn may_stay_frozen(&self, vm: VmId) -> bool {
        let vms = self.vms();
        vms.get(&vm)
            .is_some_and(|entry| entry.guest.in_snapshot || entry.is_frozen_by_user())
    }

    fn has_answered(&self, vm: VmId) -> bool {
        self.with(vm, |entry| entry.process.agent_answered) == Some(true)
    }

    /// Written down, too: a guest that hangs has nothing to say to the next daemon.
    fn note_answer(&self, vm: VmId, folder: &VmFolder) {
        info!(%vm, "guest agent responding");
        self.update(vm, |entry| {
            entry.process.agent_answered = true;
            if let Err(error) = folder.set_process(&entry.process) {
                warn!(%vm, error = %chain(&error), "could not record the guest agent's status");
            }
        });
    }
}

/// Returns when an agent answers.
async fn answers(folder: &VmFolder) {
    let begun = Instant::now();
    while !matches!(
        timeout(AGENT_WITHIN, agent::greet(folder, None)).await,
        Ok(Ok(_))
    ) {
        let pause = (begun.elapsed() / 10).clamp(ASK_AGAIN_MIN, ASK_AGAIN_MAX);
        sleep(pause).await;
    }
}

/// Thaws the guest if nobody needs it frozen. Returns whether it may have been left frozen, unless
/// that is unknown because it is meant to be frozen.
async fn thaw_if_unneeded(
    vm: VmId,
    agent: &mut Agent<UnixStream>,
    may_stay_frozen: impl Fn() -> bool,
) -> Result<Option<bool>, AgentError> {
    let thawed = match agent.is_frozen().await {
        Ok(true) if may_stay_frozen() => return Ok(None),
        Ok(true) => {
            warn!(%vm, "thawing guest file systems that were left frozen");
            agent.thaw().await.map(drop)
        }
        Err(error) if error.may_leave_frozen() => Err(error),
        // An agent that cannot freeze refuses the question, but still has addresses to report.
        status => known(status).map(drop),
    };
    match thawed {
        Ok(()) => Ok(Some(false)),
        Err(error @ AgentError::Refused { .. }) => Ok(Some(!error.is_lost_freeze())),
        Err(error) => Err(error),
    }
}

/// Greets the agent, and records whether the guest was left frozen.
async fn ask_and_thaw(
    shared: &Shared,
    vm: VmId,
    folder: &VmFolder,
) -> Result<Agent<UnixStream>, AgentError> {
    let (mut agent, provider) = agent::greet(folder, shared.pinned(vm)).await?;
    shared.set_provider(vm, provider);
    let frozen = thaw_if_unneeded(vm, &mut agent, || shared.may_stay_frozen(vm)).await?;
    if frozen.is_some_and(|it| folder.set_frozen(provider, it)) {
        shared.signal_change();
    }
    agent.confirm(provider).await?;
    Ok(agent)
}

/// Tells whether a guest hangs, until nobody has its agent's port open.
async fn attend(shared: &Shared, vm: VmId, folder: &VmFolder) {
    let mut silence = Silence::default();
    let mut told = None;
    for count in 0_u64.. {
        sleep(LOOK_EVERY).await;
        let with_addresses = count.is_multiple_of(LOOKS_PER_ADDRESS_QUERY);
        let provider = shared.vms().get(&vm).and_then(|entry| entry.guest.provider);
        silence.has_tools = provider == Some(GuestAgentProvider::VmwareTools);
        let look = look(shared, vm, folder, silence.is_long(), with_addresses).await;
        let hangs = silence.note(look);
        if hangs.is_some() && hangs != told {
            match hangs {
                Some(true) => warn!(%vm, "guest unresponsive: no agent response and no activity"),
                _ if told.is_some() => info!(%vm, "guest responsive again"),
                _ => {}
            }
            told = hangs;
            shared.update(vm, |entry| entry.guest.hangs = hangs);
        }
        if look == Look::Gone {
            shared.set_interfaces(vm, Vec::new());
            shared.set_file_systems(vm, Vec::new());
            return;
        }
    }
}

/// What one look at a guest says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Look {
    /// Its agent answers.
    Answers,
    /// Nobody has the port of its agent open.
    Gone,
    /// Nothing can be expected of it: it stands, or waits for a disk.
    Excused,
    /// Its agent is silent, and this is all that the guest has done so far: a number that changes when it does something.
    Silent(u64),
}

async fn look(
    shared: &Shared,
    vm: VmId,
    folder: &VmFolder,
    hangs: bool,
    with_addresses: bool,
) -> Look {
    if !shared.vms().get(&vm).is_some_and(Entry::is_at_work) {
        return Look::Excused;
    }
    // Where nobody reads, questions are left lying, and there is no room for many. When the guest goes on it answers them.
    if !hangs {
        match timeout(AGENT_WITHIN, ask_and_thaw(shared, vm, folder)).await {
            Ok(Err(AgentError::Absent | AgentError::Io(_))) => return Look::Gone,
            Ok(Ok(mut agent)) if with_addresses => {
                // A second connection would compete with this one for the port.
                if let Ok(Ok(interfaces)) = timeout(AGENT_WITHIN, agent.interfaces()).await {
                    shared.set_interfaces(vm, interfaces);
                    shared.update_guest_name(vm, &mut agent).await;
                    shared.update_file_systems(vm, &mut agent).await;
                }
                return Look::Answers;
            }
            Ok(_) => return Look::Answers,
            Err(_) => {}
        }
    }
    match counters::of(&folder.control()).await {
        Ok(counters) => done(&counters).map_or(Look::Excused, Look::Silent),
        Err(_) => Look::Excused,
    }
}

/// What a guest has done with its disks and NICs and said at its ports, by the counters of its process. None while a disk has yet to do
/// something for it. What it receives says nothing of it.
fn done(counters: &BTreeMap<String, u64>) -> Option<u64> {
    let waits =
        |(name, count): (&String, &u64)| name.ends_with(".requests_in_flight") && *count > 0;
    let does = |name: &str| {
        let sends = name.starts_with("nic.") && name.contains(".sent_");
        let speaks = [
            "console.from_guest_bytes_total",
            "console.lost_bytes_total",
            "vmware_tools_calls_total",
        ];
        name.starts_with("disk.") || sends || speaks.contains(&name)
    };
    let its = counters.iter().filter(|(name, _)| does(name));
    let sum = its.fold(0, |sum: u64, (_, count)| sum.wrapping_add(*count));
    (!counters.iter().any(waits)).then_some(sum)
}

/// For how long a guest was silent.
#[derive(Debug, Default)]
struct Silence {
    /// What it had done when it was looked at last.
    done: Option<u64>,
    /// How often it had done no more than the time before.
    idle: u32,
    /// VMware Tools that were killed look like those of a hung guest, so they get twice the time.
    has_tools: bool,
}

impl Silence {
    fn is_long(&self) -> bool {
        self.idle >= IDLE_LOOKS << u32::from(self.has_tools)
    }

    /// Whether the guest hangs, if that is known after this look.
    fn note(&mut self, look: Look) -> Option<bool> {
        let before = std::mem::take(self);
        self.has_tools = before.has_tools;
        match look {
            Look::Answers | Look::Gone => return Some(false),
            // It may have been stopped for somebody to see why it hangs.
            Look::Excused if before.is_long() => *self = before,
            Look::Excused => {}
            Look::Silent(done) => {
                self.done = Some(done);
                if before.done == self.done {
                    self.idle = before.idle.saturating_add(1);
                } else if before.done.is_some() {
                    return Some(false);
                }
            }
        }
        self.is_long().then_some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    #[test]
    fn silent_tools_get_more_time_and_their_polling_counts_as_activity() {
        let mut silence = Silence {
            has_tools: true,
            ..Silence::default()
        };
        let calls = |count| {
            let counters = [("vmware_tools_calls_total".to_owned(), count)];
            Look::Silent(done(&counters.into()).unwrap())
        };
        let looks = std::iter::repeat_with(|| silence.note(calls(1)));
        assert_eq!(looks.take_while(Option::is_none).count(), 10);
        assert_eq!(silence.note(calls(2)), Some(false));
    }

    #[tokio::test]
    async fn an_agent_is_asked_until_it_answers() {
        let run = tempfile::tempdir().unwrap();
        let folder = VmFolder::of(run.path(), VmId::mint());
        std::fs::create_dir(folder.path()).unwrap();
        let listener = UnixListener::bind(folder.agent()).unwrap();
        let guest = tokio::spawn(async move {
            // Nobody has the port open yet.
            drop(listener.accept().await.unwrap());
            let (client, _) = listener.accept().await.unwrap();
            let mut client = BufReader::new(client);
            let mut line = Vec::new();
            client.read_until(b'\n', &mut line).await.unwrap();
            let hello: Value = serde_json::from_slice(&line[1..]).unwrap();
            let answer = json!({"return": hello["arguments"]["id"]});
            let answer = format!("{answer}\n");
            client.get_mut().write_all(b"\xff").await.unwrap();
            client.get_mut().write_all(answer.as_bytes()).await.unwrap();
        });
        answers(&folder).await;
        guest.await.unwrap();
    }

    #[tokio::test]
    async fn a_frozen_guest_is_thawed_unless_the_freeze_is_wanted() {
        use crate::agent::tests::{said, speak};
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("agent.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        for (status, wanted, expected) in [
            ("frozen", false, true),
            ("frozen", true, false),
            ("thawed", false, false),
        ] {
            let thawed = std::cell::Cell::new(false);
            let answer = |command: &str| match command {
                "guest-fsfreeze-status" => said(json!(status)),
                _ => {
                    thawed.set(command == "guest-fsfreeze-thaw");
                    said(json!(1))
                }
            };
            let guest = async { speak(listener.accept().await.unwrap().0, b"", answer).await };
            let asking = async {
                let mut agent = Agent::greet(UnixStream::connect(&socket).await?).await?;
                thaw_if_unneeded(VmId::mint(), &mut agent, || wanted).await
            };
            let (asked, ()) = tokio::join!(asking, guest);
            asked.unwrap();
            assert_eq!(thawed.get(), expected, "{status} {wanted}");
        }
    }

    #[tokio::test]
    async fn an_agent_that_cannot_freeze_reports_its_addresses() {
        use crate::agent::tests::{refused, said, speak};
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("agent.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let answer = |command: &str| match command {
            "guest-network-get-interfaces" => said(json!([{"name": "Ethernet"}])),
            _ => refused(),
        };
        let guest = async { speak(listener.accept().await.unwrap().0, b"", answer).await };
        let asking = async {
            let mut agent = Agent::greet(UnixStream::connect(&socket).await?).await?;
            thaw_if_unneeded(VmId::mint(), &mut agent, || false).await?;
            agent.interfaces().await
        };
        let (interfaces, ()) = tokio::join!(asking, guest);
        assert_eq!(interfaces.unwrap()[0].name, "Ethernet");
    }

    /// What is known of a guest after the last of these looks.
    fn judged(looks: &[Look]) -> Option<bool> {
        let mut silence = Silence::default();
        let judged = looks.iter().map(|look| silence.note(*look));
        judged.last().flatten()
    }

    #[test]
    fn a_guest_hangs_that_is_silent_and_idle_for_a_minute() {
        use Look::{Answers, Excused, Gone, Silent};
        let same = Silent(7);
        // The first one tells what it had done before.
        let minute = [same; 1 + IDLE_LOOKS as usize];
        for looks in 1..minute.len() {
            assert_eq!(judged(&minute[..looks]), None, "{looks}");
        }
        assert_eq!(judged(&minute), Some(true));
        for (sign, hangs, still) in [
            (Answers, Some(false), Some(false)),
            (Gone, Some(false), Some(false)),
            (Silent(8), Some(false), Some(false)),
            // It is not known what it would have done, and one that hangs may be stopped to see why.
            (Excused, None, Some(true)),
        ] {
            let most = &minute[1..];
            assert_eq!(judged(&[most, &[sign]].concat()), hangs, "{sign:?}");
            // It begins another minute.
            let again = judged(&[most, &[sign], most].concat());
            assert_eq!(again, None, "{sign:?}");
            assert_eq!(judged(&[&minute[..], &[sign]].concat()), still, "{sign:?}");
        }
    }

    #[test]
    fn a_guest_does_what_only_it_can_cause() {
        let counters = |more: &[(&str, u64)]| {
            let some = [
                ("disk.root.reads_total", 3),
                ("disk.root.requests_in_flight", 0),
                ("nic.lan.sent_frames_total", 4),
            ];
            let all = some.iter().chain(more);
            all.map(|(name, count)| ((*name).to_owned(), *count))
                .collect()
        };
        let before = done(&counters(&[]));
        assert!(before.is_some());
        for (name, counts) in [
            ("disk.root.flushes_total", true),
            ("nic.lan.sent_bytes_total", true),
            ("console.lost_bytes_total", true),
            ("nic.lan.received_frames_total", false),
            ("vcpu0_io_exits_total", false),
            ("console.clients_total", false),
        ] {
            let now = done(&counters(&[(name, 1)]));
            assert_eq!(now != before, counts, "{name}");
        }
        let waits = counters(&[("disk.root.requests_in_flight", 1)]);
        assert_eq!(done(&waits), None);
    }
}
