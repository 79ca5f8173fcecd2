//! The guest agent: QEMU's protocol of JSON lines, over a named port of the VM's console, with a program in the guest.
//!
//! ```text
//!   ► 0xff {"execute":"guest-sync-delimited","arguments":{"id":N}}      whatever it was in the middle of, it is here now
//!   ◄ …leftovers… 0xff {"return":N}
//!   ► {"execute":"guest-get-host-name"}
//!   ◄ {"return":{"host-name":"web"}}
//! ```
//! The guest is not trusted: what it sends is bounded in size, nesting, number and time, and shown without control characters.
//!
//! [`Agent`] is one connection. [`Guest`] builds the API's operations from short connections.

mod files;
mod guest;
mod provider;
mod telemetry;

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use api::guests::{GuestAddress, GuestAgent, GuestInterface, GuestOs};
use api::vms::VCPUS_MAX;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

pub use self::guest::Guest;
pub(crate) use self::provider::{connect, greet};
use self::telemetry::SupportedCommand;

/// What programs in a guest know the port by.
pub const PORT_NAME: &str = "org.qemu.guest_agent.0";
/// The longest answer: some hundred interfaces.
const ANSWER_BYTES_MAX: usize = 256 << 10;
/// The most that is left over of earlier conversations.
const LEFTOVER_BYTES_MAX: usize = 1 << 20;
/// The longest text taken over, in characters.
const TEXT_MAX: usize = 256;
/// Interfaces, and addresses of each.
const INTERFACES_MAX: usize = 64;
const ADDRESSES_MAX: usize = 32;
/// Before and behind a synchronisation: not part of any UTF-8 text.
const DELIMITER: u8 = 0xff;
/// How long an agent that begins to shut the guest down has to say that it cannot: on success it says nothing.
const OBJECT_WITHIN: Duration = Duration::from_millis(500);

/// Why the agent did not do it.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The connection.
    #[error("the connection to the guest agent failed")]
    Io(#[from] io::Error),
    /// Nobody has the port open, or not any more.
    #[error("no guest agent is listening")]
    Absent,
    /// Too much came.
    #[error("the guest agent's response is too large")]
    TooLong,
    /// It is not the protocol.
    #[error("the guest agent's response is invalid")]
    Garbage,
    /// The agent accepted the connection but did not answer in time.
    #[error("the guest agent did not answer in time")]
    Timeout,
    /// A file transfer exceeded [`api::guests::FILE_BYTES_MAX`].
    #[error("the file is larger than 4 GiB")]
    FileTooLarge,
    /// The data for a file did not arrive completely.
    #[error("the upload was interrupted")]
    Upload(#[source] io::Error),
    /// It said no.
    #[error("the guest agent returned an error: {class}: {description}")]
    Refused {
        /// Which kind of error.
        class: String,
        /// In its words.
        description: String,
    },
}

/// A conversation with an agent. The caller bounds its time.
#[derive(Debug)]
pub struct Agent<S> {
    stream: BufReader<S>,
}

#[derive(Deserialize)]
struct Answer<T> {
    #[serde(rename = "return")]
    result: Option<T>,
    error: Option<AnswerError>,
}

#[derive(Deserialize)]
struct AnswerError {
    #[serde(default)]
    class: String,
    #[serde(default)]
    desc: String,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Agent<S> {
    /// Begins: afterwards agent and we are at the same place.
    ///
    /// # Errors
    /// Nobody there, or nobody who speaks the protocol.
    pub async fn greet(stream: S) -> Result<Self, AgentError> {
        let mut agent = Self {
            stream: BufReader::new(stream),
        };
        // Ids need only differ between neighbours; they are below what every JSON parser keeps exactly.
        let id = u64::from(uuid::Uuid::new_v4().as_u128() as u32);
        let mut hello = vec![DELIMITER];
        hello.extend(line("guest-sync-delimited", json!({ "id": id }))?);
        agent.send(&hello).await?;
        let mut left = LEFTOVER_BYTES_MAX;
        loop {
            let skipped = read_until(&mut agent.stream, DELIMITER, left).await?;
            left = left.saturating_sub(skipped.len());
            let answer = read_until(&mut agent.stream, b'\n', ANSWER_BYTES_MAX).await?;
            left = left.saturating_sub(answer.len());
            // Another one's, or its echo of ours, is followed by ours.
            let ours = |answer: Answer<u64>| answer.result == Some(id);
            if serde_json::from_slice(&answer).is_ok_and(ours) {
                return Ok(agent);
            }
            if left == 0 {
                return Err(AgentError::TooLong);
            }
        }
    }

    /// Has it do something and tells what it answered.
    async fn ask<T: DeserializeOwned>(
        &mut self,
        command: &str,
        arguments: Value,
    ) -> Result<T, AgentError> {
        self.send(&line(command, arguments)?).await?;
        self.answer().await
    }

    async fn send(&mut self, bytes: &[u8]) -> Result<(), AgentError> {
        match self.stream.write_all(bytes).await {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(AgentError::Absent),
            other => Ok(other?),
        }
    }

    async fn answer<T: DeserializeOwned>(&mut self) -> Result<T, AgentError> {
        decode(&read_until(&mut self.stream, b'\n', ANSWER_BYTES_MAX).await?)
    }

    /// Whether it is there.
    ///
    /// # Errors
    /// It is not.
    pub async fn ping(&mut self) -> Result<(), AgentError> {
        self.ask::<Value>("guest-ping", json!({})).await.map(drop)
    }

    pub(crate) async fn host_name(&mut self) -> Result<Option<String>, AgentError> {
        let host: Option<HostName> = known(self.ask("guest-get-host-name", json!({})).await)?;
        Ok(host.map(|host| shown(&host.name)))
    }

    /// What it says of itself and its guest. What it does not know is left out.
    ///
    /// # Errors
    /// It does not answer as it must.
    pub async fn describe(&mut self) -> Result<GuestAgent, AgentError> {
        let info: Option<Info> = known(self.ask("guest-info", json!({})).await)?;
        let host_name = self.host_name().await?;
        let os: Option<OsInfo> = known(self.ask("guest-get-osinfo", json!({})).await)?;
        let interfaces = self.interfaces().await?;
        Ok(GuestAgent {
            provider: provider::of_version(info.as_ref().map_or("", |info| &info.version)),
            features: info
                .as_ref()
                .and_then(|info| telemetry::features(&info.supported_commands)),
            version: info.map(|info| shown(&info.version)),
            host_name,
            os: os.map(Into::into),
            interfaces,
            frozen: known(self.is_frozen().await)?,
            clock_offset_ms: self.clock_offset_ms().await?,
            memory: self.memory().await?,
            // Last, because an oversized answer leaves the connection out of step.
            file_systems: self.file_systems().await?,
        })
    }

    /// The guest's network interfaces. Empty if the agent does not report them.
    pub(crate) async fn interfaces(&mut self) -> Result<Vec<GuestInterface>, AgentError> {
        let interfaces = self.ask("guest-network-get-interfaces", json!({})).await;
        let interfaces: Option<Vec<Interface>> = known(interfaces)?;
        let interfaces = interfaces.unwrap_or_default().into_iter();
        Ok(interfaces.take(INTERFACES_MAX).map(Into::into).collect())
    }

    /// Has the guest switch itself off, as its users would.
    ///
    /// # Errors
    /// It said that it cannot, or it is not there.
    pub async fn shut_down(&mut self) -> Result<(), AgentError> {
        let asked = line("guest-shutdown", json!({"mode": "powerdown"}))?;
        self.send(&asked).await?;
        match tokio::time::timeout(OBJECT_WITHIN, self.answer::<Value>()).await {
            Ok(Err(refused @ AgentError::Refused { .. })) => Err(refused),
            // Silence is consent, and so is its end.
            Err(_) | Ok(_) => Ok(()),
        }
    }

    /// Has the guest write out and hold its file systems, for a snapshot, until [`Agent::thaw`]; how many they are.
    ///
    /// # Errors
    /// It could not; then none is held.
    pub async fn freeze(&mut self) -> Result<u64, AgentError> {
        self.ask("guest-fsfreeze-freeze", json!({})).await
    }

    /// Lets go of them; how many they were.
    ///
    /// # Errors
    /// It could not.
    pub async fn thaw(&mut self) -> Result<u64, AgentError> {
        self.ask("guest-fsfreeze-thaw", json!({})).await
    }

    /// Has the guest use all processors that are there. Says how many it knows of.
    ///
    /// # Errors
    /// As [`Self::ask`]; it may have begun to use some of them.
    pub async fn use_vcpus(&mut self) -> Result<usize, AgentError> {
        let known: Vec<GuestVcpu> = self.ask("guest-get-vcpus", json!({})).await?;
        let idle = known.iter().filter(|vcpu| !vcpu.online);
        let wanted: Vec<Value> = idle
            .take(usize::from(VCPUS_MAX))
            .map(|vcpu| json!({"logical-id": vcpu.logical_id, "online": true}))
            .collect();
        if !wanted.is_empty() {
            let arguments = json!({"vcpus": wanted});
            self.ask::<Value>("guest-set-vcpus", arguments).await?;
        }
        Ok(known.len())
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct GuestVcpu {
    logical_id: u64,
    online: bool,
}

fn line(command: &str, arguments: Value) -> Result<Vec<u8>, AgentError> {
    let mut line = serde_json::to_vec(&json!({ "execute": command, "arguments": arguments }))
        .map_err(io::Error::other)?;
    line.push(b'\n');
    Ok(line)
}

/// Parses directly into `T`: a tree of JSON values can be many times larger than its text.
fn decode<T: DeserializeOwned>(line: &[u8]) -> Result<T, AgentError> {
    let answer: Answer<T> = serde_json::from_slice(line).map_err(|_| AgentError::Garbage)?;
    match (answer.result, answer.error) {
        (Some(result), None) => Ok(result),
        (None, Some(error)) => Err(AgentError::Refused {
            class: shown(&error.class),
            description: shown(&error.desc),
        }),
        (Some(_), Some(_)) | (None, None) => Err(AgentError::Garbage),
    }
}

/// A command that this agent does not have, or may not run, is no error.
pub(crate) fn known<T>(answer: Result<T, AgentError>) -> Result<Option<T>, AgentError> {
    match answer {
        Ok(answer) => Ok(Some(answer)),
        Err(AgentError::Refused { .. }) => Ok(None),
        Err(other) => Err(other),
    }
}

/// Everything before the next `end`, which is taken and left out.
async fn read_until(
    stream: &mut (impl AsyncBufRead + Unpin),
    end: u8,
    max: usize,
) -> Result<Vec<u8>, AgentError> {
    let mut bytes = Vec::new();
    loop {
        let chunk = match stream.fill_buf().await {
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => &[],
            other => other?,
        };
        if chunk.is_empty() {
            return Err(AgentError::Absent);
        }
        let found = chunk.iter().position(|byte| *byte == end);
        let part = chunk
            .get(..found.unwrap_or(chunk.len()))
            .unwrap_or_default();
        if bytes.len() + part.len() > max {
            return Err(AgentError::TooLong);
        }
        bytes.extend_from_slice(part);
        let used = part.len() + usize::from(found.is_some());
        stream.consume(used);
        if found.is_some() {
            return Ok(bytes);
        }
    }
}

fn shown(text: &str) -> String {
    let plain = text.chars().filter(|c| !c.is_control());
    plain.take(TEXT_MAX).collect()
}

#[derive(Deserialize)]
struct Info {
    version: String,
    #[serde(default)]
    supported_commands: Vec<SupportedCommand>,
}

#[derive(Deserialize)]
struct HostName {
    #[serde(rename = "host-name")]
    name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct OsInfo {
    id: Option<String>,
    pretty_name: Option<String>,
    version_id: Option<String>,
    kernel_release: Option<String>,
    machine: Option<String>,
}

impl From<OsInfo> for GuestOs {
    fn from(os: OsInfo) -> Self {
        let text = |text: Option<String>| text.map(|text| shown(&text));
        Self {
            id: text(os.id),
            name: text(os.pretty_name),
            version: text(os.version_id),
            kernel: text(os.kernel_release),
            machine: text(os.machine),
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Interface {
    name: String,
    hardware_address: Option<String>,
    #[serde(default)]
    ip_addresses: Vec<Address>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Address {
    ip_address: String,
    prefix: u8,
}

impl From<Interface> for GuestInterface {
    fn from(interface: Interface) -> Self {
        let addresses = interface.ip_addresses.into_iter();
        let address = |address: Address| {
            let ip: IpAddr = address.ip_address.parse().ok()?;
            let longest = if ip.is_ipv4() { 32 } else { 128 };
            (address.prefix <= longest).then(|| GuestAddress {
                address: ip.to_string(),
                prefix: address.prefix,
            })
        };
        Self {
            name: shown(&interface.name),
            mac: interface.hardware_address.map(|mac| shown(&mac)),
            addresses: addresses.filter_map(address).take(ADDRESSES_MAX).collect(),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    /// An agent that answers each line with what `answer` says to it, after `leftovers`.
    pub async fn speak(
        stream: impl AsyncRead + AsyncWrite,
        leftovers: &[u8],
        answer: impl Fn(&str) -> Option<Vec<u8>>,
    ) {
        let (read, mut write) = tokio::io::split(stream);
        let mut read = BufReader::new(read);
        assert_eq!(read.read_u8().await.unwrap(), DELIMITER);
        let mut text = String::new();
        read.read_line(&mut text).await.unwrap();
        let hello: Value = serde_json::from_str(&text).unwrap();
        let mut reply = leftovers.to_vec();
        reply.push(DELIMITER);
        reply.extend(
            json!({"return": hello["arguments"]["id"]})
                .to_string()
                .bytes(),
        );
        reply.push(b'\n');
        write.write_all(&reply).await.unwrap();
        loop {
            text.clear();
            if read.read_line(&mut text).await.unwrap_or(0) == 0 {
                return;
            }
            let asked: Value = serde_json::from_str(&text).unwrap();
            let Some(reply) = answer(asked["execute"].as_str().unwrap()) else {
                return;
            };
            let _ = write.write_all(&reply).await;
        }
    }

    pub fn guest(
        leftovers: &'static [u8],
        answer: impl Fn(&str) -> Option<Vec<u8>> + Send + 'static,
    ) -> DuplexStream {
        let (ours, theirs) = duplex(1 << 20);
        tokio::spawn(async move { speak(theirs, leftovers, answer).await });
        ours
    }

    pub fn said(value: Value) -> Option<Vec<u8>> {
        Some((json!({ "return": value }).to_string() + "\n").into_bytes())
    }

    pub fn refused() -> Option<Vec<u8>> {
        let error = json!({"error": {"class": "CommandNotFound", "desc": "no\u{1b}[2J"}});
        Some((error.to_string() + "\n").into_bytes())
    }

    #[tokio::test]
    async fn a_guest_says_who_it_is_and_where() {
        let stream = guest(
            b"{\"return\":{}}\nhalf\xff{\"return\":0}\n",
            |command| match command {
                "guest-info" => said(json!({"version": "7.2.0", "supported_commands": []})),
                "guest-get-host-name" => said(json!({"host-name": "web\u{7}"})),
                "guest-get-osinfo" => said(json!({
                    "id": "debian", "pretty-name": "Debian GNU/Linux 12 (bookworm)", "version-id": "12",
                    "kernel-release": "6.1.0", "machine": "x86_64", "variant": "x",
                })),
                "guest-network-get-interfaces" => said(json!([
                    {"name": "lo"},
                    {"name": "ens3", "hardware-address": "52:4c:51:00:00:01", "statistics": {}, "ip-addresses": [
                        {"ip-address": "10.0.0.9", "ip-address-type": "ipv4", "prefix": 24},
                        {"ip-address": "fe80::1", "ip-address-type": "ipv6", "prefix": 64},
                        {"ip-address": "no address", "ip-address-type": "ipv4", "prefix": 8},
                        {"ip-address": "10.0.0.9", "ip-address-type": "ipv4", "prefix": 33},
                    ]},
                ])),
                _ => refused(),
            },
        );
        let mut agent = Agent::greet(stream).await.unwrap();
        let told = agent.describe().await.unwrap();
        assert_eq!(told.version.as_deref(), Some("7.2.0"));
        assert_eq!(told.host_name.as_deref(), Some("web"));
        let os = told.os.unwrap();
        assert_eq!(os.name.as_deref(), Some("Debian GNU/Linux 12 (bookworm)"));
        assert_eq!(
            (os.version.as_deref(), os.kernel.as_deref()),
            (Some("12"), Some("6.1.0"))
        );
        let [lo, nic] = &told.interfaces[..] else {
            panic!("{:?}", told.interfaces);
        };
        assert!(lo.mac.is_none() && lo.addresses.is_empty());
        let addresses: Vec<_> = nic.addresses.iter().map(ToString::to_string).collect();
        assert_eq!(addresses, ["10.0.0.9/24", "fe80::1/64"]);
    }

    #[tokio::test]
    async fn what_an_agent_does_not_have_is_left_out() {
        let stream = guest(b"", |command| match command {
            "guest-ping" => said(json!({})),
            _ => refused(),
        });
        let mut agent = Agent::greet(stream).await.unwrap();
        agent.ping().await.unwrap();
        assert_eq!(agent.describe().await.unwrap(), GuestAgent::default());
        let error = agent.freeze().await.unwrap_err().to_string();
        assert_eq!(
            error,
            "the guest agent returned an error: CommandNotFound: no[2J"
        );
    }

    #[tokio::test]
    async fn file_systems_are_frozen_and_thawed() {
        let stream = guest(b"", |command| match command {
            "guest-fsfreeze-freeze" => said(json!(2)),
            "guest-fsfreeze-thaw" => said(json!(3)),
            other => panic!("{other}"),
        });
        let mut agent = Agent::greet(stream).await.unwrap();
        assert_eq!(agent.freeze().await.unwrap(), 2);
        assert_eq!(agent.thaw().await.unwrap(), 3);
    }

    #[tokio::test]
    async fn processors_that_are_there_are_used() {
        let stream = guest(b"", |command| match command {
            "guest-get-vcpus" => said(json!([
                {"logical-id": 0, "online": true},
                {"logical-id": 1, "online": false, "can-offline": true},
            ])),
            "guest-set-vcpus" => said(json!(1)),
            _ => refused(),
        });
        let mut agent = Agent::greet(stream).await.unwrap();
        assert_eq!(agent.use_vcpus().await.unwrap(), 2);
        // Nothing is to be done, and nothing is asked for.
        let stream = guest(b"", |command| match command {
            "guest-get-vcpus" => said(json!([{"logical-id": 0, "online": true}])),
            _ => refused(),
        });
        let mut agent = Agent::greet(stream).await.unwrap();
        assert_eq!(agent.use_vcpus().await.unwrap(), 1);
        let mut agent = Agent::greet(guest(b"", |_| refused())).await.unwrap();
        assert!(matches!(
            agent.use_vcpus().await,
            Err(AgentError::Refused { .. })
        ));
    }

    #[tokio::test]
    async fn silence_is_consent_to_a_shutdown_and_words_are_not() {
        let mut agent = Agent::greet(guest(b"", |_| Some(vec![]))).await.unwrap();
        agent.shut_down().await.unwrap();
        let mut agent = Agent::greet(guest(b"", |_| None)).await.unwrap();
        agent.shut_down().await.unwrap();
        let mut agent = Agent::greet(guest(b"", |_| refused())).await.unwrap();
        let error = agent.shut_down().await.unwrap_err();
        assert!(matches!(error, AgentError::Refused { .. }), "{error}");
    }

    #[tokio::test]
    async fn hostile_answers_are_bounded() {
        let (ours, mut theirs) = duplex(1 << 16);
        tokio::spawn(async move { while theirs.write_all(&[b'x'; 4096]).await.is_ok() {} });
        let error = Agent::greet(ours).await.unwrap_err();
        assert!(matches!(error, AgentError::TooLong), "{error}");

        let (ours, mut theirs) = duplex(1 << 16);
        tokio::spawn(
            async move { while theirs.write_all(b"\xff{\"return\":1}\n").await.is_ok() {} },
        );
        let error = Agent::greet(ours).await.unwrap_err();
        assert!(matches!(error, AgentError::TooLong), "{error}");

        let deep = || Some(["[".repeat(100_000).as_bytes(), b"\n"].concat());
        let endless = || Some(vec![b' '; ANSWER_BYTES_MAX + 1]);
        let mut agent = Agent::greet(guest(b"", move |_| deep())).await.unwrap();
        let error = agent.describe().await.unwrap_err();
        assert!(matches!(error, AgentError::Garbage), "{error}");
        let mut agent = Agent::greet(guest(b"", move |_| endless())).await.unwrap();
        let error = agent.describe().await.unwrap_err();
        assert!(matches!(error, AgentError::TooLong), "{error}");
        for invalid in ["[]", "{}", r#"{"return":{},"error":{}}"#, r#"{"return":7}"#] {
            let reply = move |_: &str| Some(format!("{invalid}\n").into_bytes());
            let mut agent = Agent::greet(guest(b"", reply)).await.unwrap();
            let error = agent.describe().await.unwrap_err();
            assert!(matches!(error, AgentError::Garbage), "{invalid}: {error}");
        }
        let many: Vec<_> = (0..1000)
            .map(|at| json!({"name": "x".repeat(at)}))
            .collect();
        let answer = move |command: &str| match command {
            "guest-network-get-interfaces" => said(json!(many[..400])),
            _ => refused(),
        };
        let mut agent = Agent::greet(guest(b"", answer)).await.unwrap();
        let told = agent.describe().await.unwrap();
        assert_eq!(told.interfaces.len(), INTERFACES_MAX);

        let (ours, theirs) = duplex(1 << 16);
        drop(theirs);
        let error = Agent::greet(ours).await.unwrap_err();
        assert!(matches!(error, AgentError::Absent), "{error}");
    }
}
