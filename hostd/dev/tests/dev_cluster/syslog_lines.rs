//! Syslog to a receiver that reads lines, behind a firewall that forgets connections.
// UNSAFETY: rustix has no wrapper for `IP_MINTTL`.
#![allow(unsafe_code)]

use std::os::fd::AsRawFd as _;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::syslog::SyslogFraming;
use hostd_dev::DevCluster;
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::TIMEOUT;

type Connection = Lines<BufReader<TcpStream>>;

async fn accept(listener: &TcpListener) -> Result<Connection> {
    let (tcp, _) = timeout(TIMEOUT, listener.accept()).await??;
    Ok(BufReader::new(tcp).lines())
}

/// Reads whole audit records until one is about `object`.
async fn receive(connection: &mut Connection, object: &str) -> Result<()> {
    loop {
        let line = timeout(TIMEOUT, connection.next_line()).await??;
        let line = line.context("the connection has ended")?;
        ensure!(line.starts_with('<'), "{line}");
        let record: Value = serde_json::from_str(&line[line.find('{').context("no record")?..])?;
        if record["object"] == object {
            return Ok(());
        }
    }
}

/// Makes the kernel discard this socket's incoming packets without an answer.
fn drop_packets(tcp: &TcpStream) {
    let ttl: libc::c_int = 255;
    let (level, option) = (libc::IPPROTO_IP, libc::IP_MINTTL);
    // SAFETY: the socket is open, and the pointer refers to the four bytes of `ttl`.
    let result =
        unsafe { libc::setsockopt(tcp.as_raw_fd(), level, option, (&raw const ttl).cast(), 4) };
    assert_eq!(result, 0);
}

async fn forward(api: &Client) -> Result<(TcpListener, Value)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let settings = json!({
        "server": "127.0.0.1", "port": listener.local_addr()?.port(), "transport": "tcp",
        "content": "audit",
    });
    let mut request = settings.clone();
    request["framing"] = json!("line_feed");
    api.syslog_set(&from_value(request)?).await?;
    Ok((listener, settings))
}

#[tokio::test]
async fn messages_end_with_a_line_feed_and_a_released_request_keeps_that() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    let (listener, mut settings) = forward(&api).await?;
    receive(&mut accept(&listener).await?, "127.0.0.1").await?;

    api.syslog_set(&from_value(settings.clone())?).await?;
    assert_eq!(api.syslog_get().await?.framing, SyslogFraming::LineFeed);
    settings["framing"] = json!("octet_counting");
    api.syslog_set(&from_value(settings)?).await?;
    assert_eq!(
        api.syslog_get().await?.framing,
        SyslogFraming::OctetCounting
    );
    Ok(())
}

#[tokio::test]
#[ignore = "waits ten seconds for an acknowledgement"]
async fn a_record_that_a_firewall_drops_is_sent_again() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    let (listener, _) = forward(&api).await?;
    let mut forgotten = accept(&listener).await?;
    receive(&mut forgotten, "127.0.0.1").await?;

    drop_packets(forgotten.get_ref().get_ref());
    let pool = from_value(json!({"name": "during"}))?;
    api.resource_pool_create(&pool).await?;
    receive(&mut accept(&listener).await?, "during").await
}
