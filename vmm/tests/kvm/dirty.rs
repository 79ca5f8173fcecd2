//! A small guest writes to its memory while devices do, and a copy is made in rounds meanwhile. It needs only `/dev/kvm`.

use std::os::fd::{IntoRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use kvm_bindings::kvm_segment;
use kvm_ioctls::{VcpuExit, VcpuFd};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};
use vmm::dirty::backlog::Backlog;
use vmm::dirty::{Pages, Tracker, note_written};
use vmm::disk::IoVec;
use vmm::machine::RamRange;
use vmm::memory::{self, GuestMemory, KvmLog, RamSlots};

use crate::guest::kvm;

const PAGE: u64 = 4096;
const CODE: u64 = 0x1000;
/// Where all of them write.
const FIELD: u64 = 1 << 20;
const FIELD_BYTES: u64 = 32 << 20;
const ROUNDS: usize = 25;

/// 32-bit code: so many numbers to pseudo-random places in the field, an exit, and again.
fn program(count: u32) -> Vec<u8> {
    let mask = (FIELD_BYTES as u32 - 1) & !3;
    let mut code = vec![0xb9]; // mov ecx, count
    code.extend(count.to_le_bytes());
    // xorshift32 in ebx: mov eax, ebx; shift eax; xor ebx, eax
    for shift in [[0xe0, 13], [0xe8, 17], [0xe0, 5]] {
        code.extend([0x89, 0xd8, 0xc1, shift[0], shift[1], 0x31, 0xc3]);
    }
    code.extend([0x89, 0xd8, 0x25]); // mov eax, ebx; and eax, mask
    code.extend(mask.to_le_bytes());
    code.push(0x05); // add eax, FIELD
    code.extend((FIELD as u32).to_le_bytes());
    code.extend([0x89, 0x18, 0x49]); // mov [eax], ebx; dec ecx
    let loop_start = 5;
    code.extend([0x75, (loop_start - (code.len() as i32 + 2)) as u8]); // jnz
    code.extend([0xe6, 0x10]); // out 0x10, al
    code.extend([0xeb, -(code.len() as i32 + 2) as u8]); // jmp to the beginning
    code
}

/// In protected mode, flat and without paging, at the program's beginning.
fn prepare(vcpu: &VcpuFd) {
    let mut sregs = vcpu.get_sregs().unwrap();
    let data = kvm_segment {
        base: 0,
        limit: u32::MAX,
        selector: 16,
        type_: 3,
        present: 1,
        s: 1,
        db: 1,
        g: 1,
        ..Default::default()
    };
    sregs.cs = kvm_segment {
        selector: 8,
        type_: 11,
        ..data
    };
    (sregs.ds, sregs.es, sregs.ss) = (data, data, data);
    (sregs.fs, sregs.gs) = (data, data);
    sregs.cr0 |= 1;
    vcpu.set_sregs(&sregs).unwrap();
    let mut regs = vcpu.get_regs().unwrap();
    (regs.rip, regs.rbx, regs.rflags) = (CODE, 0x1234_5678, 2);
    vcpu.set_regs(&regs).unwrap();
}

fn copy(from: &GuestMemory, to: &GuestMemory, pages: &Pages) {
    let mut bytes = vec![];
    for run in pages.runs() {
        bytes.resize((run.end - run.start) as usize, 0);
        from.read_slice(&mut bytes, GuestAddress(run.start))
            .unwrap();
        to.write_slice(&bytes, GuestAddress(run.start)).unwrap();
    }
}

/// Waits until a writer may take another step in this round. Returns false at the end of the test.
fn may_write(steps: &AtomicU32, is_over: &AtomicBool) -> bool {
    while !is_over.load(Ordering::Relaxed) {
        if steps.load(Ordering::Relaxed) > 0 {
            steps.fetch_sub(1, Ordering::Relaxed);
            return true;
        }
        std::thread::yield_now();
    }
    false
}

/// A device: writes through vm-memory, has the kernel write past it, and gives pages back.
fn be_a_device(memory: &GuestMemory, steps: &AtomicU32, is_over: &AtomicBool) {
    let region = memory.iter().next().unwrap();
    let place = region.file_offset().unwrap();
    let mut random = 1u64;
    while may_write(steps, is_over) {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        let at = FIELD + random % (FIELD_BYTES / PAGE - 1) * PAGE;
        let bytes = random.to_le_bytes();
        match random >> 60 {
            0..8 => memory
                .write_slice(&bytes, GuestAddress(at + PAGE - 4))
                .unwrap(),
            8..15 => {
                let file = place.file();
                file.write_all_at(&bytes, place.start() + at).unwrap();
                let address = memory.get_host_address(GuestAddress(at)).unwrap();
                note_written(memory, &[IoVec::new(address, bytes.len())]);
            }
            _ => drop(memory::give_back(memory, GuestAddress(at), PAGE).unwrap()),
        }
    }
}

fn the_copy_is_the_same(log: fn(Arc<kvm_ioctls::VmFd>) -> KvmLog) {
    let Some(file) = kvm() else { return };
    let kvm = vmm::fds::take_kvm(OwnedFd::from(file).into_raw_fd()).unwrap();
    let vm = Arc::new(kvm.create_vm().unwrap());
    let range = RamRange {
        start: 0,
        size: FIELD + FIELD_BYTES,
    };
    let memory = Arc::new(memory::create(&[range]).unwrap());
    let other = memory::create(&[range]).unwrap();
    memory
        .write_slice(&program(64), GuestAddress(CODE))
        .unwrap();
    let slots = Arc::new(RamSlots::new(log(vm.clone()), memory.clone(), None).unwrap());
    let mut vcpu = vm.create_vcpu(0).unwrap();
    prepare(&vcpu);

    let (is_over, exits) = (AtomicBool::new(false), AtomicU32::new(0));
    let mut tracker = Tracker::start(memory.clone(), slots).unwrap();
    let (device_steps, guest_steps) = (AtomicU32::new(0), AtomicU32::new(0));
    let mut changed = 0;
    std::thread::scope(|scope| {
        scope.spawn(|| be_a_device(&memory, &device_steps, &is_over));
        scope.spawn(|| {
            while may_write(&guest_steps, &is_over) {
                match vcpu.run().unwrap() {
                    VcpuExit::IoOut(0x10, _) => drop(exits.fetch_add(1, Ordering::Relaxed)),
                    other => panic!("{other:?}"),
                }
            }
        });
        for round in 0..ROUNDS {
            let before = exits.load(Ordering::Relaxed);
            // Unlimited writers can dirty every page in each round, which would hide a lost one.
            device_steps.store(512, Ordering::Relaxed);
            guest_steps.store(16, Ordering::Relaxed);
            let pages = tracker.round().unwrap();
            if round > 0 {
                changed = pages.bytes().max(changed);
            }
            copy(&memory, &other, &pages);
            while exits.load(Ordering::Relaxed) == before {
                std::thread::yield_now();
            }
        }
        is_over.store(true, Ordering::Relaxed);
    });
    assert!((PAGE..FIELD_BYTES).contains(&changed), "{changed} bytes");
    // Both stand.
    copy(&memory, &other, &tracker.round().unwrap());
    let (mut one, mut two) = ([0; PAGE as usize], [0; PAGE as usize]);
    let differ = (0..range.size).step_by(PAGE as usize).filter(|at| {
        memory.read_slice(&mut one, GuestAddress(*at)).unwrap();
        other.read_slice(&mut two, GuestAddress(*at)).unwrap();
        one != two
    });
    assert_eq!(differ.collect::<Vec<_>>(), Vec::<u64>::new());
}

#[test]
fn the_copy_of_a_running_guest_is_the_same() {
    the_copy_is_the_same(KvmLog::new);
}

#[test]
fn so_it_is_where_kvm_clears_its_log_by_itself() {
    the_copy_is_the_same(KvmLog::plain);
}

/// KVM keeps a page in its log until the page's batch is claimed.
#[test]
fn only_pages_that_the_guest_writes_after_their_turn_are_sent_again() {
    let Some(file) = kvm() else { return };
    let kvm = vmm::fds::take_kvm(OwnedFd::from(file).into_raw_fd()).unwrap();
    let vm = Arc::new(kvm.create_vm().unwrap());
    // The slot ends within a word of the bitmap.
    let (start, size) = (0, FIELD + FIELD_BYTES + 3 * PAGE);
    let memory = Arc::new(memory::create(&[RamRange { start, size }]).unwrap());
    memory
        .write_slice(&program(64), GuestAddress(CODE))
        .unwrap();
    let slots = RamSlots::new(KvmLog::new(vm.clone()), memory.clone(), None).unwrap();
    let mut vcpu = vm.create_vcpu(0).unwrap();
    prepare(&vcpu);
    let mut write = || assert!(matches!(vcpu.run(), Ok(VcpuExit::IoOut(0x10, _))));
    // Huge pages are mapped writable before tracking starts.
    write();
    let mut backlog = Backlog::start(memory.clone(), Arc::new(slots)).unwrap();
    let mut copied = vec![0; size as usize];
    let mut send_batch = |backlog: &mut Backlog| {
        let runs = backlog.claim().unwrap();
        for run in &runs {
            let bytes = &mut copied[run.start as usize..run.end as usize];
            memory.read_slice(bytes, GuestAddress(run.start)).unwrap();
        }
        runs.last().map(|run| run.end)
    };
    let cursor = send_batch(&mut backlog).unwrap();
    assert!(cursor < FIELD_BYTES);
    write();
    while send_batch(&mut backlog).is_some() {}
    backlog.collect().unwrap();
    assert!(backlog.bytes() > 0);
    while let Some(end) = send_batch(&mut backlog) {
        assert!(end <= cursor, "a page before {end:#x} was sent twice");
    }
    write();
    backlog.collect_final().unwrap();
    while send_batch(&mut backlog).is_some() {}
    let mut actual = vec![0; size as usize];
    memory.read_slice(&mut actual, GuestAddress(0)).unwrap();
    assert!(actual == copied);
}

/// How much slower a guest is that writes here and there in 32 MiB, while all that it changes is asked for once a second.
#[test]
#[ignore = "measurement: `make test-full ONLY=figures_of_a_tracked_guest`"]
fn figures_of_a_tracked_guest() {
    const WRITES: u32 = 5000;
    const TIMES: usize = 5;
    let Some(file) = kvm() else { return };
    let kvm = vmm::fds::take_kvm(OwnedFd::from(file).into_raw_fd()).unwrap();
    let vm = Arc::new(kvm.create_vm().unwrap());
    let range = RamRange {
        start: 0,
        size: FIELD + FIELD_BYTES,
    };
    let memory = Arc::new(memory::create(&[range]).unwrap());
    memory
        .write_slice(&program(WRITES), GuestAddress(CODE))
        .unwrap();
    let log = KvmLog::new(vm.clone());
    let slots = Arc::new(RamSlots::new(log, memory.clone(), None).unwrap());
    let mut vcpu = vm.create_vcpu(0).unwrap();
    prepare(&vcpu);
    let mut run_for = |time: Duration| {
        let (begun, mut exits) = (Instant::now(), 0);
        while begun.elapsed() < time {
            assert!(matches!(vcpu.run(), Ok(VcpuExit::IoOut(0x10, _))));
            exits += 1;
        }
        f64::from(exits * WRITES) / begun.elapsed().as_secs_f64() / 1e6
    };
    let second = Duration::from_secs(1);
    // All pages are there.
    run_for(second);
    for _ in 0..TIMES {
        let alone = run_for(second * 3);
        let mut tracker = Tracker::start(memory.clone(), slots.clone()).unwrap();
        let mut tracked = 0.0;
        let mut asking = Duration::ZERO;
        for _ in 0..3 {
            let begun = Instant::now();
            let changed = tracker.round().unwrap().bytes();
            asking += begun.elapsed();
            assert!(changed <= range.size);
            tracked += run_for(second) / 3.0;
        }
        println!(
            "million writes per second: {alone:.2} alone, {tracked:.2} tracked ({:+.1} %); a round took {:.1} ms",
            (tracked / alone - 1.0) * 100.0,
            asking.as_secs_f64() / 3.0 * 1e3
        );
    }
}
