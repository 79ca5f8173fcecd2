//! A simulated process that is still loading its memory.

use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;

#[tokio::test]
async fn a_dump_is_requested_only_when_the_memory_has_loaded() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("control.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let process = async {
        for (op, left) in [
            ("metrics", 8192),
            ("metrics", 4096),
            ("metrics", 0),
            ("dump", 0),
        ] {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut request = String::new();
            stream.read_line(&mut request).await.unwrap();
            assert!(request.contains(op), "{request}");
            let counters = json!({"memory_unread_bytes": left});
            let reply = json!({"id": 1, "result": {"kind": "metrics", "counters": counters}});
            stream
                .write_all(format!("{reply}\n").as_bytes())
                .await
                .unwrap();
        }
    };
    let (dump, ()) = tokio::join!(crate::dump::take(path), process);
    assert!(dump.is_err(), "the process has written nothing");
}
