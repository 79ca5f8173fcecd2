//! `lqx syslog`.

use std::path::PathBuf;

use api::client::Client;
use api::syslog::{Syslog, SyslogContent, SyslogFraming, SyslogSettings, SyslogTransport};
use clap::Subcommand;
use serde_json::json;

use super::certificate::read_pem;
use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Details, Output, word};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the syslog server and each host's delivery status
    Show,
    /// Forward to a syslog server, replacing the previous settings
    #[command(after_help = "\
Examples:
  lqx syslog set logs.example.com --ca ca.pem
  lqx syslog set 192.0.2.20 --transport udp --content audit")]
    Set {
        /// DNS name or IP address
        server: String,
        /// Port [default: 6514 for tls, otherwise 514]
        #[arg(long)]
        port: Option<u16>,
        /// Transport; only tls encrypts and authenticates the server
        #[arg(long, default_value = "tls")]
        transport: Transport,
        /// PEM certificates to trust instead of the public authorities
        #[arg(long, value_name = "FILE")]
        ca: Option<PathBuf>,
        /// Which messages to forward
        #[arg(long, default_value = "all")]
        content: Content,
        /// How messages are delimited over tcp and tls [default: unchanged for the same server,
        /// otherwise octet-counting]
        #[arg(long)]
        framing: Option<Framing>,
    },
    /// Stop forwarding
    Delete,
}

choices!(Transport => SyslogTransport { Udp, Tcp, Tls, });
choices!(Content => SyslogContent { All, Audit, Logs, });
choices!(Framing => SyslogFraming { OctetCounting, LineFeed, });

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Show => {
            let syslog = client.syslog_get().await?;
            output.object(&syslog, details(&syslog))
        }
        Command::Set {
            server,
            port,
            transport,
            ca,
            content,
            framing,
        } => {
            let request = SyslogSettings {
                server,
                port,
                transport: transport.into(),
                ca_certificate: ca.as_deref().map(read_pem).transpose()?,
                content: content.into(),
                framing: framing.map(Into::into),
            };
            let settings = client.syslog_set(&request).await?;
            let text = "syslog server set; check the delivery with `lqx syslog show`";
            output.object(&settings, text)
        }
        Command::Delete => {
            client.syslog_delete().await?;
            output.object(&json!({}), "syslog forwarding stopped")
        }
    }
}

fn details(syslog: &Syslog) -> Details {
    let mut details = Details::default();
    let Some(settings) = &syslog.settings else {
        details.add("Server", "none");
        return details;
    };
    let (pending, dropped) = (syslog.audit_pending, syslog.audit_dropped);
    details
        .add("Server", &settings.server)
        .add("Port", settings.effective_port())
        .add("Transport", word(&settings.transport))
        .add("Framing", word(&syslog.framing))
        .add("Content", word(&settings.content))
        .add(
            "Audit records",
            format!("{pending} pending, {dropped} dropped"),
        );
    for host in &syslog.hosts {
        let counts = format!("{} sent, {} dropped", host.sent, host.dropped);
        details
            .add(&format!("Host {}", host.name), counts)
            .each("  Error", &host.error);
    }
    details
}
