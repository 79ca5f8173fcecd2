//! A running VM's disks go on in overlays; its guest's file systems stand still for that moment, if it has an agent.
//!
//! The VM's devices stand still meanwhile, too, which ends every conversation with the agent: it is let go of in another one. Nobody else would,
//! so that is tried until it is answered.

use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::guests::GuestAgentProvider as Provider;
use api::ids::VmId;
use hostd_state::Fault;
use hostd_sys::report::chain;
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};
use vmm::control::{Operation, RefusalCode};

use super::agent::{self, Agent, AgentError};
use super::control::{ControlError, ask_with};
use super::launch::VmFolder;
use super::plan::disk_id;
use super::{NewOverlay, fault};

/// How long an agent may take to answer at all.
const GREET_WITHIN: Duration = Duration::from_secs(2);
/// How long it is tried to find one that may be there.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// How long a guest may take to freeze or thaw. On Windows, qemu-guest-agent waits 60 seconds for
/// VSS (`qga/vss-win32/requester.cpp`).
const HOLD_WITHIN: Duration = Duration::from_secs(70);
/// How long the process may take: what the guest has written is made durable first.
const TAKE_WITHIN: Duration = Duration::from_secs(60);
/// How long it is tried to have a guest let go, and how often.
const LET_GO_WITHIN: Duration = Duration::from_secs(60);
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// How long a snapshot waits for the agent's port.
const PORT_FREE_WITHIN: Duration = Duration::from_millis(2500);

/// What happens to a guest while its disks are captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capture {
    /// Pause the vCPUs, so that several disks are captured at one moment.
    pub pause: bool,
    /// Have the guest agent, if there is one, freeze the file systems.
    pub freeze: bool,
}

/// The result of a request to freeze a guest's file systems.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Freeze {
    /// They were frozen throughout.
    Held,
    /// No agent answers, or it lacks that feature.
    Absent,
    /// The agent could not freeze them, or thawed them early.
    Failed,
}

/// Has the process put the overlays on its disks, and returns whether the guest's file systems were
/// frozen. With `user_froze`, an existing freeze is used and left in place.
///
/// # Errors
/// `not_taken` if it surely did not, and `vm_silent` if that is not known.
pub(super) async fn take(
    vm: VmId,
    folder: &VmFolder,
    overlays: Vec<NewOverlay>,
    Capture { pause, freeze }: Capture,
    user_froze: bool,
    native: impl Future<Output = Result<(), Fault>>,
) -> Result<bool, Fault> {
    let disks = overlays.iter();
    let disks = disks.map(|new| (disk_id(new.overlay.volume), new.overlay.number));
    let operation = Operation::Snapshot {
        disks: disks.collect(),
    };
    let files: Vec<_> = overlays.iter().map(|new| new.file.as_fd()).collect();
    let capture = async {
        if pause {
            switch(folder, Operation::Pause).await?;
        }
        native.await?;
        Ok::<_, Fault>(
            ask_with(&folder.control(), operation, &files, TAKE_WITHIN)
                .await
                .map(drop),
        )
    };
    let capture = async {
        let asked = capture.await;
        match pause {
            true => switch(folder, Operation::Resume).await.and(asked),
            false => asked,
        }
    };
    let (asked, was_held) = if freeze {
        let (asked, freeze) = while_frozen(vm, folder, user_froze, capture).await;
        (asked, freeze == Freeze::Held)
    } else {
        let was_frozen = user_froze && is_frozen(folder).await;
        (capture.await, was_frozen && is_frozen(folder).await)
    };
    match asked? {
        Ok(_) => Ok(was_held),
        Err(error @ ControlError::Refused(_)) => {
            let next = "check the host's log, or stop the VM first";
            Err(fault(FaultCode::NotTaken, chain(&error), next))
        }
        Err(error) => Err(fault(
            FaultCode::VmSilent,
            chain(&error),
            "the host checks again automatically",
        )),
    }
}

/// Freezes the guest's file systems, if it has an agent, runs `work` and thaws them. With
/// `user_froze`, an existing freeze is left in place.
pub(super) async fn while_frozen<T>(
    vm: VmId,
    folder: &VmFolder,
    user_froze: bool,
    work: impl Future<Output = T>,
) -> (T, Freeze) {
    let held = match user_froze && is_frozen(folder).await {
        true => Held::ByUser,
        false => hold(vm, folder).await,
    };
    let result = work.await;
    let was_held = match held {
        Held::No => return (result, Freeze::Absent),
        Held::ByUser => is_frozen(folder).await,
        Held::Yes(provider) => {
            let thawed = let_go(vm, folder, provider).await;
            folder.set_frozen(
                provider,
                thawed.as_ref().is_err_and(|it| !it.is_lost_freeze()),
            );
            thawed.unwrap_or(false)
        }
        Held::Perhaps(provider) => {
            // An agent that cannot freeze also refuses to thaw.
            let is_doubtful =
                |it: AgentError| it.may_leave_frozen() || !matches!(it, AgentError::Refused { .. });
            if let_go(vm, folder, provider).await.is_err_and(is_doubtful) {
                folder.set_frozen(provider, true);
            }
            false
        }
    };
    (
        result,
        if was_held {
            Freeze::Held
        } else {
            Freeze::Failed
        },
    )
}

/// Lets go of file systems that an earlier daemon may have left standing still, if there is an agent. One may be silent for a moment after the
/// standstill; whether there is none nobody can say.
pub(super) async fn release(vm: VmId, folder: &VmFolder) {
    if let Err(fault) = switch(folder, Operation::Resume).await {
        warn!(%vm, cause = fault.cause, "could not resume the VM after a snapshot");
    }
    let until = Instant::now() + ANSWER_WITHIN;
    while Instant::now() < until {
        if let Ok(provider) = greet(folder, None).await.map(|it| it.1) {
            // The periodic look at the guest reports a thaw that has failed.
            let _ = let_go(vm, folder, provider).await;
            return;
        }
        sleep(ASK_AGAIN).await;
    }
}

/// Pauses or resumes the vCPUs, unless they are in that state already.
async fn switch(folder: &VmFolder, operation: Operation) -> Result<(), Fault> {
    match ask_with(&folder.control(), operation, &[], ANSWER_WITHIN).await {
        Err(ControlError::Refused(refusal)) if refusal.code == RefusalCode::WrongState => Ok(()),
        Err(error) => Err(fault(
            FaultCode::VmSilent,
            chain(&error),
            "the host retries automatically",
        )),
        Ok(_) => Ok(()),
    }
}

type Greeted = Result<(Agent<UnixStream>, Provider), AgentError>;

async fn greet(folder: &VmFolder, pinned: Option<Provider>) -> Greeted {
    let greeted = timeout(GREET_WITHIN, agent::greet(folder, pinned)).await;
    greeted.unwrap_or(Err(AgentError::Absent))
}

/// Retries, because the port rejects clients for a moment after a snapshot.
async fn is_frozen(folder: &VmFolder) -> bool {
    let status = async {
        loop {
            match greet(folder, None).await {
                Ok((mut agent, _)) => return agent.is_frozen().await,
                Err(_) => sleep(ASK_AGAIN).await,
            }
        }
    };
    matches!(timeout(ANSWER_WITHIN, status).await, Ok(Ok(true)))
}

/// What is known of a guest's file systems.
enum Held {
    Yes(Provider),
    /// Frozen through the API before the snapshot began.
    ByUser,
    /// Some may stand still, or may yet.
    Perhaps(Provider),
    No,
}

/// The periodic query of a guest's addresses occupies the port for a moment.
async fn greet_when_free(folder: &VmFolder) -> Greeted {
    let has_agent = folder.process().is_ok_and(|process| process.agent_answered);
    let until = Instant::now() + PORT_FREE_WITHIN;
    loop {
        match greet(folder, None).await {
            Err(_) if has_agent && Instant::now() < until => sleep(ASK_AGAIN).await,
            result => return result,
        }
    }
}

async fn hold(vm: VmId, folder: &VmFolder) -> Held {
    let Ok((mut agent, provider)) = greet_when_free(folder).await else {
        return Held::No;
    };
    let why = match timeout(HOLD_WITHIN, agent.freeze()).await {
        Ok(Ok(count)) => {
            info!(%vm, count, "guest file systems frozen");
            return Held::Yes(provider);
        }
        // The Windows agent cannot freeze, and a guest can disable that in the others.
        Ok(Err(AgentError::Refused { class, .. })) if class == "CommandNotFound" => {
            info!(%vm, "the guest agent does not support freezing");
            return Held::No;
        }
        Ok(Err(error)) => chain(&error),
        Err(_) => "timed out".to_owned(),
    };
    warn!(%vm, why, "could not freeze guest file systems for the snapshot");
    Held::Perhaps(provider)
}

/// Whether they stood still until now: an agent lets go by itself if it is asked to hold them for too long.
async fn let_go(vm: VmId, folder: &VmFolder, provider: Provider) -> Result<bool, AgentError> {
    let until = Instant::now() + LET_GO_WITHIN;
    loop {
        let thawed = async { greet(folder, Some(provider)).await?.0.thaw().await };
        let thawed = timeout(HOLD_WITHIN, thawed).await;
        match thawed.unwrap_or(Err(AgentError::Absent)) {
            Ok(count) => return Ok(count > 0),
            Err(error @ AgentError::Refused { .. }) => {
                warn!(%vm, error = %chain(&error), "the guest agent could not thaw the file systems");
                return Err(error);
            }
            Err(_) if Instant::now() < until => sleep(ASK_AGAIN).await,
            Err(error) => {
                warn!(%vm, error = %chain(&error), "the guest agent did not answer the thaw request; retrying in the background");
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use serde_json::json;
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;
    use vmm::control::{Answer, Outcome, Reply};

    use super::super::agent::tests::{said, speak};
    use super::*;

    #[tokio::test]
    async fn a_guest_is_let_go_though_nobody_hears_its_agent_while_the_snapshot_is_taken() {
        let run = tempfile::tempdir().unwrap();
        let vm = VmId::mint();
        let folder = VmFolder::of(run.path(), vm);
        std::fs::create_dir(folder.path()).unwrap();
        let port = UnixListener::bind(folder.agent()).unwrap();
        let control = UnixListener::bind(folder.control()).unwrap();
        let heard = Mutex::new(Vec::new());
        let answer = |command: &str| {
            heard.lock().unwrap().push(command.to_owned());
            said(json!(1))
        };
        let process = async {
            let (client, _) = port.accept().await.unwrap();
            let (asks, _) = tokio::select! {
                asked = control.accept() => asked.unwrap(),
                () = async { speak(client, b"", answer).await; std::future::pending().await } => return,
            };
            // It has ended what was said until now, and turns away who is there too early.
            let mut asks = BufReader::new(asks);
            let mut line = String::new();
            asks.read_line(&mut line).await.unwrap();
            assert!(line.contains("snapshot"), "{line}");
            let outcome = Outcome::Result(Answer::Done);
            let reply = serde_json::to_string(&Reply { id: 1, outcome }).unwrap() + "\n";
            asks.write_all(reply.as_bytes()).await.unwrap();
            drop(port.accept().await.unwrap());
            let (client, _) = port.accept().await.unwrap();
            speak(client, b"", answer).await;
        };
        let how = Capture {
            pause: false,
            freeze: true,
        };
        let taking = take(vm, &folder, Vec::new(), how, false, async { Ok(()) });
        let both = async { tokio::join!(taking, process) };
        let (taken, ()) = timeout(LET_GO_WITHIN, both).await.expect("in time");
        assert!(taken.unwrap(), "they stood still");
        let heard = heard.lock().unwrap();
        assert_eq!(*heard, ["guest-fsfreeze-freeze", "guest-fsfreeze-thaw"]);
    }

    /// Freezes a guest that has VMware Tools, and from some moment on its own agent too. Returns
    /// whether it was quiesced, whether it may be frozen, and who got which command.
    async fn with_tools(has_agent: [bool; 2], thaw_error: Option<&str>) -> (bool, bool, String) {
        let (run, vm) = (tempfile::tempdir().unwrap(), VmId::mint());
        let folder = VmFolder::of(run.path(), vm);
        std::fs::create_dir(folder.path()).unwrap();
        let [own, tools] =
            [folder.agent(), folder.tools()].map(|it| UnixListener::bind(it).unwrap());
        let (is_open, heard) = (
            std::cell::Cell::new(has_agent[0]),
            Mutex::new(String::new()),
        );
        let serve = async |port: UnixListener, name: &str| loop {
            let client = port.accept().await.unwrap().0;
            let answer = |command: &str| {
                heard
                    .lock()
                    .unwrap()
                    .push_str(&command.replace("guest-fsfreeze", name));
                match thaw_error.filter(|_| command.ends_with("thaw")) {
                    Some(class) => Some(format!("{}\n", json!({"error": {"class": class}})).into()),
                    None => said(json!(1)),
                }
            };
            if name == " tools" || is_open.get() {
                speak(client, b"", answer).await;
            }
        };
        let work = async { is_open.set(has_agent[1]) };
        let quiesced = tokio::select! {
            ((), freeze) = while_frozen(vm, &folder, false, work) => freeze == Freeze::Held,
            _ = serve(own, " agent") => unreachable!(),
            _ = serve(tools, " tools") => unreachable!(),
        };
        let heard = heard.lock().unwrap().trim().to_owned();
        (quiesced, folder.may_be_frozen(), heard)
    }

    #[tokio::test]
    async fn a_freeze_has_failed_only_if_the_agent_supports_it() {
        for (class, expected) in [
            ("GenericError", Freeze::Failed),
            ("CommandNotFound", Freeze::Absent),
        ] {
            let (run, vm) = (tempfile::tempdir().unwrap(), VmId::mint());
            let folder = VmFolder::of(run.path(), vm);
            std::fs::create_dir(folder.path()).unwrap();
            let port = UnixListener::bind(folder.agent()).unwrap();
            let refuse = |_: &str| Some(format!("{}\n", json!({"error": {"class": class}})).into());
            let serve = async {
                while let Ok((client, _)) = port.accept().await {
                    speak(client, b"", refuse).await;
                }
            };
            tokio::select! {
                ((), freeze) = while_frozen(vm, &folder, false, async {}) => assert_eq!(freeze, expected),
                () = serve => unreachable!(),
            }
        }
    }

    #[tokio::test]
    async fn the_own_agent_wins_but_only_the_one_that_froze_thaws() {
        for (has_agent, expected) in [
            ([true, true], "agent-freeze agent-thaw"),
            ([false, false], "tools-freeze tools-thaw"),
            ([false, true], "tools-freeze tools-thaw"),
        ] {
            let outcome = with_tools(has_agent, None).await;
            assert_eq!(outcome, (true, false, expected.to_owned()));
        }
    }

    #[tokio::test]
    async fn a_freeze_that_did_not_hold_is_not_quiesced_and_an_unconfirmed_thaw_is_recorded() {
        use vmm::config::ToolsConfig;
        for (class, expected) in [
            (ToolsConfig::FREEZE_LOST, false),
            (ToolsConfig::MAY_BE_FROZEN, true),
        ] {
            let (quiesced, may_be_frozen, _) = with_tools([false; 2], Some(class)).await;
            assert_eq!((quiesced, may_be_frozen), (false, expected), "{class}");
        }
    }

    #[tokio::test]
    async fn a_snapshot_that_skips_the_freeze_does_not_contact_the_agent() {
        let run = tempfile::tempdir().unwrap();
        let vm = VmId::mint();
        let folder = VmFolder::of(run.path(), vm);
        std::fs::create_dir(folder.path()).unwrap();
        let port = std::os::unix::net::UnixListener::bind(folder.agent()).unwrap();
        port.set_nonblocking(true).unwrap();
        let control = UnixListener::bind(folder.control()).unwrap();
        let process = async {
            let mut asks = BufReader::new(control.accept().await.unwrap().0);
            asks.read_line(&mut String::new()).await.unwrap();
            let outcome = Outcome::Result(Answer::Done);
            let reply = serde_json::to_string(&Reply { id: 1, outcome }).unwrap() + "\n";
            asks.write_all(reply.as_bytes()).await.unwrap();
        };
        let how = Capture {
            pause: false,
            freeze: false,
        };
        let taking = take(vm, &folder, Vec::new(), how, false, async { Ok(()) });
        assert_eq!(tokio::join!(taking, process).0, Ok(false));
        let nobody = port.accept().unwrap_err();
        assert_eq!(nobody.kind(), std::io::ErrorKind::WouldBlock);
    }

    #[tokio::test]
    async fn what_an_earlier_daemon_has_left_standing_still_is_let_go_though_the_agent_is_silent_at_first()
     {
        let run = tempfile::tempdir().unwrap();
        let vm = VmId::mint();
        let folder = VmFolder::of(run.path(), vm);
        std::fs::create_dir(folder.path()).unwrap();
        let port = UnixListener::bind(folder.agent()).unwrap();
        let heard = Mutex::new(Vec::new());
        let answer = |command: &str| {
            heard.lock().unwrap().push(command.to_owned());
            said(json!(1))
        };
        let process = async {
            for _ in 0..3 {
                drop(port.accept().await.unwrap());
            }
            loop {
                let (client, _) = port.accept().await.unwrap();
                speak(client, b"", answer).await;
            }
        };
        tokio::select! {
            released = timeout(LET_GO_WITHIN, release(vm, &folder)) => released.expect("in time"),
            () = process => {}
        }
        assert_eq!(*heard.lock().unwrap(), ["guest-fsfreeze-thaw"]);
    }
}
