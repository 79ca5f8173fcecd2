//! The local VNC port of `lqx vm display`.

use std::io::{Read, Write};
use std::net::TcpStream;

use des::Des;
use des::cipher::{BlockCipherEncrypt, KeyInit};
use hostd_testing::TIMEOUT;

use crate::lab::{Lab, Lqx};

#[test]
fn a_viewer_needs_the_password_of_this_run() {
    let lab = Lab::start(1);
    lab.ok("vm create web --memory 64M --disk-size 8M --start");
    let mut display = lab.spawn("vm display web --once");
    let other = lab.spawn("vm display web");

    // Neither an idle nor a refused connection keeps the user out.
    let _idle = connect(&display, VNC_AUTHENTICATION);
    let mut without = connect(&display, VNC_AUTHENTICATION);
    without.write_all(&[NONE]).unwrap();
    assert_eq!(read(&mut without), FAILED);
    let mut wrong = log_in(&display, &password(&other));
    assert_eq!(read(&mut wrong), FAILED);
    display.wait_for("wrong password");
    assert_shows_the_screen(log_in(&display, &password(&display)));
    display.exits(0);

    for _ in 0..2 {
        assert_shows_the_screen(log_in(&other, &password(&other)));
    }

    let open = lab.spawn("vm display web --no-password");
    let mut viewer = connect(&open, NONE);
    viewer.write_all(&[NONE]).unwrap();
    assert_shows_the_screen(viewer);
}

const NONE: u8 = 1;
const VNC_AUTHENTICATION: u8 = 2;
const FAILED: [u8; 4] = [0, 0, 0, 1];

pub fn password(display: &Lqx) -> String {
    word_after(display, "password: ")
}

/// Answers the challenge. The next bytes are the result.
pub fn log_in(display: &Lqx, password: &str) -> TcpStream {
    let mut viewer = connect(display, VNC_AUTHENTICATION);
    viewer.write_all(&[VNC_AUTHENTICATION]).unwrap();
    let key = Vec::from_iter(password.bytes().map(u8::reverse_bits));
    let cipher = Des::new_from_slice(&key).unwrap();
    for mut block in [read::<8>(&mut viewer), read(&mut viewer)].map(Into::into) {
        cipher.encrypt_block(&mut block);
        viewer.write_all(&block).unwrap();
    }
    viewer
}

pub fn assert_shows_the_screen(mut viewer: TcpStream) {
    assert_eq!(read(&mut viewer), [0; 4]);
    viewer.write_all(&[1]).unwrap();
    let size = [read(&mut viewer), read(&mut viewer)].map(u16::from_be_bytes);
    assert_eq!(size, [640, 400]);
}

/// Checks that `security` is the only security type on offer.
fn connect(display: &Lqx, security: u8) -> TcpStream {
    let port = word_after(display, "127.0.0.1::").parse().unwrap();
    let mut viewer = TcpStream::connect(("127.0.0.1", port)).unwrap();
    viewer.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(&read(&mut viewer), b"RFB 003.008\n");
    viewer.write_all(b"RFB 003.008\n").unwrap();
    assert_eq!(read(&mut viewer), [1, security]);
    viewer
}

fn word_after(display: &Lqx, label: &str) -> String {
    let word = || {
        let text = display.text();
        Some(text.split_once(label)?.1.split_once('\n')?.0.to_owned())
    };
    assert!(hostd_testing::eventually(|| word().is_some()), "{label}");
    word().unwrap()
}

fn read<const N: usize>(viewer: &mut TcpStream) -> [u8; N] {
    let mut bytes = [0; N];
    viewer.read_exact(&mut bytes).unwrap();
    bytes
}
