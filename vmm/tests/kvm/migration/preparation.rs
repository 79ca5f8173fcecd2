//! Each side shows that its preparation advances, so that the other's timeout measures a stall.

use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use vmm::config::HugePages;

use super::*;
use crate::guest::has_huge_pages;

#[test]
fn the_source_sends_frames_while_it_scans_a_disk() {
    if !ready() {
        return;
    }
    let (from, to) = (volume(64 * MIB), volume(64 * MIB));
    for extent in 0..128 {
        from.write_all_at(&[1], extent * MIB / 2).unwrap();
    }
    let empty_frames = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&empty_frames);
    let ends = relayed(move |frame| {
        count.fetch_add(
            usize::from(frame[0] == 3 && frame[24..] == [0; 4]),
            Ordering::SeqCst,
        );
    });
    let mut vm = Process::boot(counter_with(&from));
    let mirror = vec!["shared".to_owned()];
    let destination = vm.send_to(
        counter_with(&to),
        ends,
        SendConfig {
            mirror,
            ..options()
        },
    );
    vm.switch_to(destination);
    vm.assert_intact();
    assert!(empty_frames.load(Ordering::SeqCst) >= 4, "{empty_frames:?}");
}

#[test]
fn the_destination_sends_messages_while_it_allocates_huge_pages() {
    if !ready() || !has_huge_pages() {
        return;
    }
    let spec = || Spec {
        memory_mib: 32,
        huge_pages: Some(HugePages::Mib2),
        ..counter(128)
    };
    let mut vm = Process::boot(spec());
    let ((source, mut near), (mut far, destination)) = (direct(), direct());
    let observed = vm.send_to(spec(), (source, destination), options());
    let next_frame = |stream: &mut dyn Read| {
        let mut frame = vec![0; 24];
        stream.read_exact(&mut frame).unwrap();
        frame.resize(24 + u32::from_le_bytes(frame.as_chunks().0[1]) as usize, 0);
        stream.read_exact(&mut frame[24..]).unwrap();
        frame
    };
    far[0].write_all(&next_frame(&mut near[0])).unwrap();
    assert_eq!(&next_frame(&mut far[0])[24..], b"\"preparing\"");
    vm.abort();
    drop(observed);

    let destination = vm.send_to(spec(), direct(), options());
    vm.switch_to(destination);
    vm.assert_intact();
}
