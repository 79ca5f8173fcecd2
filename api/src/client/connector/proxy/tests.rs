//! Connections through a scripted proxy on the loopback interface.

use std::time::Duration;

use tokio::net::TcpListener;

use super::*;
use crate::client::connector::{ConnectError, Connector};

/// Connects through a proxy that sends `response`, and reads the tunnel to its end.
async fn through(response: &[u8]) -> io::Result<Vec<u8>> {
    let server = TcpListener::bind("127.0.0.1:0").await?;
    let proxy = TcpListener::bind("127.0.0.1:0").await?;
    let target = server.local_addr()?;
    let mut connector = Connector::new("127.0.0.1", target.port(), Duration::from_secs(60));
    connector.proxy = Proxy::new(&format!("http://{}", proxy.local_addr()?), &[]);
    let refused = connector.tcp(|_| Err(())).await;
    assert!(matches!(refused, Err(ConnectError::Refused(..))));
    let serve = async {
        let expected = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n");
        let (mut stream, _) = proxy.accept().await.unwrap();
        let mut request = vec![0; expected.len()];
        stream.read_exact(&mut request).await.unwrap();
        assert_eq!(request, expected.as_bytes());
        stream.write_all(response).await.unwrap();
    };
    let (tcp, ()) = tokio::join!(connector.tcp(|_| Ok::<_, String>(())), serve);
    let mut data = Vec::new();
    tcp?.read_to_end(&mut data).await?;
    Ok(data)
}

#[tokio::test]
async fn only_a_complete_success_opens_the_tunnel() {
    let good = b"HTTP/1.0 200 OK\r\nVia: x\r\n\r\nhi";
    assert_eq!(through(good).await.unwrap(), b"hi");
    let error = through(b"HTTP/1.1 403 \x1b\r\n\r\n").await.unwrap_err();
    assert!(error.to_string().starts_with("HTTP proxy: 403 Forbidden"));
    through(&good[..16].repeat(600)).await.unwrap_err();
    for length in 0..good.len() - 2 {
        through(&good[..length]).await.unwrap_err();
        let ended = through(&[&good[..length], b"\xff\r\n\r\n"].concat()).await;
        assert_eq!(ended.is_ok(), length >= 12);
    }
}

#[test]
fn exceptions_match_whole_labels_and_urls_are_strict() {
    let exceptions = [".Lab.example", "192.0.2.1"].map(String::from);
    let proxy = Proxy::new("http://[2001:db8::1]:3128/", &exceptions).unwrap();
    let hosts = ["lab.example", "a.lab.example.", "192.0.2.1", "slab.example"];
    assert_eq!(
        hosts.map(|it| proxy.serves(it)),
        [false, false, false, true]
    );
    for url in [
        "p:1",
        "http://p",
        "https://p:1",
        "http://a:b@p:1",
        "http://p:1/x",
    ] {
        assert!(Proxy::new(url, &[]).is_none(), "{url}");
    }
    assert!(Proxy::new("http://p:1", &["10.0.0.0/8".into()]).is_none());
}
