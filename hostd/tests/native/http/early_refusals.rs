//! A request that is refused before its body has arrived still gets its whole refusal.

use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};

use super::lab::Lab;
use super::raw::tls;

fn head(token: &str, length: usize) -> String {
    format!(
        "POST /api/v1/vms HTTP/1.1\r\nhost: 127.0.0.1\r\nauthorization: Bearer {token}\r\n\
         content-type: application/json\r\ncontent-length: {length}\r\n\r\n"
    )
}

/// Reads one reply, whose body must be an error. Returns its head.
async fn refusal(stream: &mut BufReader<impl AsyncRead + Unpin>) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        assert_ne!(stream.read_line(&mut head).await.unwrap(), 0, "{head}");
    }
    let mut lines = head.lines();
    let length = lines.find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.unwrap().parse().unwrap()];
    stream.read_exact(&mut body).await.unwrap();
    serde_json::from_slice::<api::ApiError>(&body).unwrap();
    head
}

#[tokio::test]
async fn a_small_late_body_leaves_the_connection_usable() {
    let lab = Lab::new().await;
    lab.admin().await;
    let mut stream = BufReader::new(tls(&lab, b"http/1.1").await);
    for _ in 0..3 {
        stream
            .write_all(head("expired", 2).as_bytes())
            .await
            .unwrap();
        stream.flush().await.unwrap();
        tokio::time::sleep(std::time::Duration::from_millis(30)).await;
        stream.write_all(b"{}").await.unwrap();
        stream.flush().await.unwrap();
        let head = refusal(&mut stream).await;
        assert!(
            head.starts_with("HTTP/1.1 401") && !head.contains("connection: close"),
            "{head}"
        );
    }
}

#[tokio::test]
async fn a_client_that_sends_a_large_body_before_it_reads_gets_the_refusal() {
    const LENGTH: usize = 8 << 20;
    let lab = Lab::new().await;
    lab.admin().await;
    for (token, status) in [
        ("expired".to_owned(), 401),
        (lab.secret("admin").await, 413),
    ] {
        let mut stream = BufReader::new(tls(&lab, b"http/1.1").await);
        stream
            .write_all(head(&token, LENGTH).as_bytes())
            .await
            .unwrap();
        stream.write_all(&vec![b' '; LENGTH]).await.unwrap();
        stream.flush().await.unwrap();
        let head = refusal(&mut stream).await;
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
        assert!(head.contains("connection: close"), "{head}");
    }
}
