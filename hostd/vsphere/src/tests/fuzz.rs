//! Seeded mutations of valid replies: the parser must not panic, and its errors stay printable.

use hostd_testing::Random;

use super::replies::{device_url, download, fault, hardware, listing, parse};
use crate::properties::page;
use crate::xml::Element;
use crate::{Error, settings};

/// The number of rounds unless `LQX_FUZZ_SECONDS` is set.
const ROUNDS: u64 = 1000;
const WORDS: [&str; 12] = [
    "",
    "-1",
    "18446744073709551615",
    "group-v2",
    "[] ",
    "[a]é",
    "&#10;&#x9b;",
    "%2",
    "<parent/>",
    "<![CDATA[<]]>",
    "<!--",
    "\"",
];

fn mutate(reply: &mut Vec<u8>, random: &mut Random) {
    let at = random.below(reply.len());
    let find = |from: usize, byte: u8| {
        let found = reply[from..].iter().position(|it| *it == byte);
        found.map_or(reply.len() - 1, |it| from + it)
    };
    // Most changes replace a text or a line, so that the XML stays well formed.
    let text = find(at, b'>');
    let text = text + 1..find(text, b'<').max(text + 1);
    let line = find(at, b'\n');
    let line = line..find((line + 1).min(reply.len() - 1), b'\n');
    let (range, new) = match random.below(8) {
        0 => (at..at + 1, vec![random.below(256) as u8]),
        1 | 2 => (line, Vec::new()),
        3 => (line.clone(), reply[line].repeat(2)),
        _ => (text, WORDS[random.below(WORDS.len())].as_bytes().to_vec()),
    };
    reply.splice(range, new);
}

#[test]
fn fuzz_vsphere_replies() {
    let denied = fault("NoPermission", "No.", "<privilegeId>a</privilegeId>");
    let mut samples = vec![listing(); 7];
    samples.push(denied);
    fuzz(&samples, |reply| parse(reply).map(drop));
}

#[test]
fn fuzz_vsphere_leases() {
    let first = device_url(0, "https://*:443/nfc/1", "");
    let second = device_url(1, "https://esx.test/nfc/2", &["AB"; 20].join(":"));
    let sample = format!("<r>{}{first}{second}</r>", hardware(&[0, 1]));
    fuzz(&[sample], |reply| {
        download(reply, 2000).and(download(reply, 2001)).map(drop)
    });
}

#[test]
fn fuzz_vsphere_settings() {
    let config = format!(
        "<extraConfig><key>a.b</key><value>1</value></extraConfig>\n<hardware>{}</hardware>\n\
         <rule type='ClusterAffinityRuleSpec'><enabled>true</enabled><vm>vm-1</vm></rule>\n",
        hardware(&[0, 1])
    );
    let sample = format!(
        "<r><objects><obj type='VirtualMachine'>vm-1</obj>\n<propSet><name>config</name>\n\
         <val>{config}</val></propSet></objects></r>"
    );
    fuzz(&[sample], |reply| {
        for object in page(Element::parse(reply)?)?.0 {
            let mut found = settings::own_settings(&object);
            settings::add_cluster(object.get("config"), &object.id, &mut found);
            settings::distributed_policy(object.get("config"));
        }
        Ok(())
    });
}

fn fuzz(samples: &[String], parser: fn(&[u8]) -> Result<(), Error>) {
    hostd_testing::fuzz(ROUNDS, |random| {
        let mut reply = random.pick(samples).clone().into_bytes();
        for _ in 0..=random.below(4) {
            mutate(&mut reply, random);
        }
        let Err(error) = parser(&reply) else {
            return true;
        };
        let text = error.to_string();
        let is_printable = text.len() < 4096 && !text.contains(char::is_control);
        assert!(is_printable, "{text:?}");
        false
    });
}
