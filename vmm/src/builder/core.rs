//! What there is of a machine before its devices: KVM's virtual machine, memory with what boots in it, vCPUs.

use std::fs::File;
use std::sync::{Arc, Mutex};
use std::thread::ScopedJoinHandle;
use std::{panic, thread};

use kvm_bindings::{KVM_PIT_SPEAKER_DUMMY, kvm_pit_config};
use kvm_ioctls::{Kvm, VcpuFd, VmFd};

use super::{BuildError, refused};
use crate::arch::x86_64::boot::{self, Entry};
use crate::arch::x86_64::cpuid::{self, VcpuIdentity};
use crate::arch::x86_64::host_cpu::HostCpu;
use crate::arch::x86_64::{
    acpi, cpu_dependencies, hyperv, layout, machine_check, msrs, nested, smbios, vcpu_state, vmware,
};
use crate::config::{Boot, MachineType};
use crate::fds;
use crate::loader::kernel::{self, Kernel};
use crate::machine::MachinePlan;
use crate::memory::{self, GuestMemory, KvmLog, RamSlots, place};

/// Of the thread that reads the kernel; less than a huge page, of which the kernel would give it one.
const STACK_BYTES: usize = 512 << 10;

/// It, before the first instruction.
pub struct Core {
    pub host_cpu: HostCpu,
    /// The model-specific registers that are saved for each vCPU.
    pub msrs: Vec<u32>,
    pub vcpus: Vec<Arc<Mutex<VcpuFd>>>,
    /// The KVM memory slots of `memory`.
    pub ram_slots: Arc<RamSlots>,
    pub memory: Arc<GuestMemory>,
    pub vm: Arc<VmFd>,
}

impl Core {
    /// Makes it; its RAM is what is `there` already, if another process has the machine.
    ///
    /// # Errors
    /// The host has not what the plan wants, or nothing that boots was given.
    pub fn make(plan: &MachinePlan, there: Option<File>) -> Result<Self, BuildError> {
        let kvm = fds::take_kvm(plan.config.kvm_fd)?;
        let ram: Vec<_> = plan.ram.iter().copied().chain(plan.hotplug).collect();
        let memory = Arc::new(match (there, plan.config.huge_pages) {
            (Some(file), _) => memory::share(file, &ram)?,
            (None, Some(pages)) => memory::create_huge(&ram, pages)?,
            (None, None) => memory::create(&ram)?,
        });
        for (ram, nodes) in plan.ram_places() {
            place::near(&memory, ram, nodes)?;
        }
        // An incoming migration does this later, when it can report the progress.
        if plan.config.huge_pages.is_some() && plan.config.incoming.is_none() {
            place::fill(&memory, plan.config.vcpus.into()).try_for_each(|step| step)?;
        }
        // KVM takes some ten milliseconds to make a virtual machine and its memory slots, and mostly waits. The kernel is read in that time.
        let (made, entry) = thread::scope(|scope| {
            let reader = thread::Builder::new().stack_size(STACK_BYTES);
            let entry = reader.spawn_scoped(scope, || load(plan, &memory));
            let made = create_vm(&kvm).and_then(|vm| {
                let log = KvmLog::new(Arc::clone(&vm));
                let ram_slots = RamSlots::new(log, Arc::clone(&memory), plan.hotplug)?;
                Ok((vm, Arc::new(ram_slots)))
            });
            (made, entry.map(ScopedJoinHandle::join))
        });
        let (vm, ram_slots) = made?;
        let entry = entry.map_err(BuildError::Reader)?;
        let entry = entry.unwrap_or_else(|panic| panic::resume_unwind(panic))?;
        let host_cpu = HostCpu::probe(&kvm).map_err(refused("list the processor's features"))?;
        if !plan.has_pmu() {
            vmware::disable_pmu(&kvm, &vm).map_err(refused("disable performance counters"))?;
        }
        let vcpus = create_vcpus(&kvm, &host_cpu, &vm, plan, &memory, entry)?;
        let msrs = vcpu_state::msr_indexes(&kvm, plan.config.hyperv);
        let mut msrs = msrs.map_err(refused("list the registers of a vCPU"))?;
        if has_cmci(plan, &host_cpu) {
            msrs.extend(machine_check::CMCI_CONTROLS);
        }
        Ok(Self {
            vm,
            memory,
            ram_slots,
            vcpus: vcpus.into_iter().map(Mutex::new).map(Arc::new).collect(),
            msrs,
            host_cpu,
        })
    }
}

fn has_cmci(plan: &MachinePlan, host_cpu: &HostCpu) -> bool {
    plan.config.machine >= MachineType::Q35Lqx4 && !host_cpu.is_amd()
}

fn create_vm(kvm: &Kvm) -> Result<Arc<VmFd>, BuildError> {
    let vm = loop {
        // A signal can interrupt it; that is no reason to give up.
        match kvm.create_vm() {
            Err(errno) if errno.errno() == libc::EINTR => {}
            other => break other.map_err(refused("create a virtual machine"))?,
        }
    };
    vm.set_identity_map_address(layout::KVM_IDENTITY_MAP)
        .map_err(refused("set the identity map address"))?;
    vm.set_tss_address(layout::KVM_TSS)
        .map_err(refused("set the TSS address"))?;
    msrs::exit_on_unknown(&vm).map_err(refused("intercept unknown MSRs"))?;
    vm.create_irq_chip()
        .map_err(refused("create interrupt controllers"))?;
    let pit = kvm_pit_config {
        flags: KVM_PIT_SPEAKER_DUMMY,
        ..Default::default()
    };
    vm.create_pit2(pit)
        .map_err(refused("create an interval timer"))?;
    Ok(Arc::new(vm))
}

/// Puts tables, kernel and initial RAM disk into memory; the files are closed again at the end. Firmware needs none of
/// them: there is no entry but the reset vector. Nor does a machine that goes on: it has them in its memory.
fn load(plan: &MachinePlan, memory: &GuestMemory) -> Result<Option<Entry>, BuildError> {
    let Boot::Kernel {
        kernel_fd,
        initrd_fd,
        cmdline,
    } = &plan.config.boot
    else {
        return Ok(None);
    };
    let mut kernel = File::from(fds::take("the kernel", *kernel_fd)?);
    let mut initrd = match initrd_fd {
        Some(fd) => Some(File::from(fds::take("the initial RAM disk", *fd)?)),
        None => None,
    };
    if plan.config.goes_on() {
        return Ok(None);
    }
    let rsdp = acpi::write(memory, plan)?;
    smbios::write(memory, plan)?;
    let boot = Kernel {
        kernel: &mut kernel,
        initrd: initrd.as_mut(),
        cmdline,
        rsdp,
    };
    Ok(Some(kernel::load(memory, plan, boot)?))
}

/// vCPU 0 stands at the kernel's entry, or as after a reset; the others wait for its start-up interrupt.
fn create_vcpus(
    kvm: &Kvm,
    host_cpu: &HostCpu,
    vm: &VmFd,
    plan: &MachinePlan,
    memory: &GuestMemory,
    entry: Option<Entry>,
) -> Result<Vec<VcpuFd>, BuildError> {
    let mut host = host_cpu.guest_cpuid(&plan.config.cpu, plan.config.machine)?;
    cpu_dependencies::hide_incomplete(&mut host);
    let is_nested = plan.config.cpu.is_nested();
    if is_nested {
        if host_cpu.nested_features().is_empty() {
            return Err(BuildError::NoNesting);
        }
        nested::prepare_vm(vm).map_err(refused("enable nested virtualization"))?;
    }
    let initial_msrs = host_cpu.initial_msrs(&plan.config.cpu);
    if plan.config.hyperv {
        hyperv::replace(kvm, &mut host)?;
        hyperv::adapt(&mut host, plan.config.machine, host_cpu.is_amd());
        hyperv::allow_vcpus(&mut host, plan.vcpus_max());
    }
    if plan.shows_vmware() {
        vmware::add_signature(&mut host).ok_or(BuildError::CpuidFull)?;
    }
    let host_bits = cpuid::physical_bits(&host);
    if host_bits < 64 && plan.address_end() > 1 << host_bits {
        return Err(BuildError::AddressBits { host_bits });
    }
    let tsc_deadline = host_cpu.tsc_deadline;
    let mut vcpus = Vec::with_capacity(usize::from(plan.vcpus_max()));
    for index in 0..plan.vcpus_max() {
        let id = plan.apic_id(index);
        let vcpu = vm
            .create_vcpu(u64::from(id))
            .map_err(refused("create a vCPU"))?;
        let mut own = host.clone();
        cpuid::filter(
            &mut own,
            VcpuIdentity {
                id,
                vcpus: plan.cores(),
                tsc_deadline,
            },
        );
        if plan.config.hyperv {
            hyperv::enable(&vcpu, plan.config.machine)?;
        }
        if is_nested {
            host_cpu.expose_nesting(&mut own);
        }
        vcpu.set_cpuid2(&own)
            .map_err(refused("set the features of a vCPU"))?;
        msrs::write(&vcpu, &initial_msrs)?;
        if plan.config.machine >= MachineType::Q35Lqx4 && host_cpu.needs_tsc_freq_sel(&own) {
            msrs::set_tsc_freq_sel(&vcpu)?;
        }
        if has_cmci(plan, host_cpu) {
            machine_check::enable_cmci(&vcpu).map_err(refused("set up machine checks"))?;
        }
        nested::prepare_vcpu(&vcpu, &own).map_err(BuildError::Nesting)?;
        // Firmware sets the MTRRs itself, and begins where KVM leaves a new vCPU: at the reset vector.
        if let Some(entry) = entry {
            msrs::set(&vcpu)?;
            if index == 0 {
                boot::enter(&vcpu, memory, entry)?;
            }
        }
        vcpus.push(vcpu);
    }
    Ok(vcpus)
}
