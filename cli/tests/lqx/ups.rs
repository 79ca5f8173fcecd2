//! `lqx ups`, with a server that has one UPS on mains power.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};

use crate::lab::Lab;

/// Starts a server for the device `ups`.
pub fn serve() -> SocketAddr {
    let server = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = server.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in server.incoming().flatten() {
            for line in BufReader::new(&stream).lines().map_while(Result::ok) {
                let reply = match line.as_str() {
                    "GET VAR ups ups.status" => "VAR ups ups.status \"OL CHRG\"\n",
                    _ if line.starts_with("GET VAR ups ") => "ERR VAR-NOT-SUPPORTED\n",
                    _ => "ERR UNKNOWN-UPS\n",
                };
                let _ = (&stream).write_all(reply.as_bytes());
            }
        }
    });
    address
}

#[test]
fn a_ups_is_read_before_it_is_added() {
    let address = serve();
    let lab = Lab::start(1);
    lab.prints(1, "ups add rack nas", "DEVICE@SERVER");
    lab.prints(1, &format!("ups add rack other@{address}"), "UNKNOWN-UPS");
    lab.prints(0, &format!("ups add rack ups@{address}"), "no runtime");
    lab.prints(0, "ups list", "OL CHRG");
    assert_eq!(lab.json("ups list")[0]["power"], "mains");
    lab.ok("ups set --runtime 900");
    lab.prints(1, "ups set --guest-timeout 0", "guest_timeout_seconds");
    let policy = &lab.json("ups show")["policy"];
    assert_eq!(policy["runtime_seconds"], 900);
    assert_eq!(policy["guest_timeout_seconds"], 120);
    lab.ok("ups remove rack");
    lab.prints(0, "ups show", "none");
}
