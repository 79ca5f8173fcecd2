//! The settings of a VM, a disk and a NIC: one row for each.
//!
//! ```text
//! /// The description in the API.
//! name: [type] set [type in a patch]
//!     (label, level, change, action, [clone, template, revert, restore, failover], [bounds]);
//! ```
//!
//! [`Setting`](super::Setting) explains the columns. A row that lacks one does not compile.
//!
//! **A new row goes into `added`.** It becomes a field of the definition, the patch, the record and
//! the reply, and its columns take effect without further code. Its type's default must be what VMs
//! did before the setting existed, because a default is never stored. Name the type by a path that
//! starts with `$crate`.
//!
//! The other sections are released, and their order is part of the stored bytes. The state machine
//! copies a `plain` setting like an added one, and converts a `resolved` one by hand.

/// Expands the settings of a VM. A struct needs [`is_default`](crate::vms::is_default) and the
/// types of the plain settings in scope.
///
/// | Input | Result |
/// |---|---|
/// | `pub struct S { a } ..settings { b }` | The plain and added settings between `a` and `b` |
/// | `pub struct S { a } ..changes { b }` | The same with optional fields |
/// | `S { fields, ..source }` | A literal that clones those settings from `source` |
/// | `S { fields, .. }` | A literal in which they have their defaults |
/// | `apply(patch, target)` | Copies those that `patch` has to `target` |
/// | `drop_unchanged(patch, target)` | Removes from `patch` those that `target` has |
/// | `all each` | Calls the macro `each` with the name and the columns of every row |
/// | `added each` | Calls it with the name of every added row |
#[doc(hidden)]
#[macro_export]
macro_rules! vm_table {
    ($($input:tt)*) => {
        $crate::expand_table! {
            resolved {
                /// Name, unique among VMs.
                name: [Name]
                    ("Name", 1, Live, VmConfigure, [Omit, Omit, Keep, Custom, Custom], []);
                /// Guest memory in MiB.
                memory: [Mib]
                    ("Memory", 1, HotPlug, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(MEMORY_MIN.0 as i64, MEMORY_MAX.0).unit("MiB"),
                    ]);
                /// Number of vCPUs, 1 to 128.
                vcpus: [u8]
                    ("vCPUs", 1, HotPlug, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(1, VCPUS_MAX as u64),
                    ]);
                /// Boot configuration.
                boot: [BootSpec]
                    ("Boot", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Disks, in guest order.
                #[serde(default)]
                disks: [Vec<DiskSpec>]
                    ("Disks", 1, HotPlug, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        entries(DISKS_MAX).hint("specify fewer devices"),
                    ]);
                /// NICs, in guest order.
                #[serde(default)]
                nics: [Vec<NicSpec>]
                    ("NICs", 1, HotPlug, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        entries(DEVICES_MAX).hint("specify fewer devices"),
                    ]);
                /// Action after a crash.
                #[serde(default)]
                on_crash: [OnCrash]
                    ("After a crash", 1, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// Whether the VM starts when its host boots.
                #[serde(default)]
                autostart: [bool]
                    ("Start with the host", 1, Live, VmConfigure, [Omit, Copy, Keep, Keep, Copy], []);
                /// SMBIOS UUID, unique among VMs. Set it to preserve an imported VM's identity. Default: the
                /// VM's ID.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                uuid: [Option<Uuid>]
                    ("SMBIOS UUID", 1, Never, VmConfigure, [Omit, Omit, Keep, Custom, Custom], []);
                /// CD-ROM drives, at most 4.
                #[serde(default, skip_serializing_if = "Vec::is_empty")]
                cdroms: [Vec<CdromSpec>]
                    ("CD-ROM drives", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        entries(CDROMS_MAX).hint("specify fewer devices"),
                    ]);
                /// Whether the VM has a display, keyboard and pointer. Default: true for firmware boot.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                display: [Option<bool>]
                    ("Display", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Display adapter type.
                #[serde(default, skip_serializing_if = "Graphics::is_framebuffer")]
                graphics: [Graphics]
                    ("Graphics adapter", 2, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// CPU model. Default: x86-64-v3, or the highest lower level that the host supports.
                #[serde(default)]
                cpu: [Option<CpuModel>]
                    ("CPU model", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Guest operating system.
                #[serde(default)]
                os: [Os]
                    ("Guest OS", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Action after a guest kernel panic.
                #[serde(default)]
                on_panic: [OnPanic]
                    ("After a kernel panic", 1, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// Upper limit for memory hot-add, in MiB. Default: `memory`.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                memory_max: [Option<Mib>]
                    ("Memory hot-add limit", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(MEMORY_MIN.0 as i64, MEMORY_MAX.0).unit("MiB"),
                    ]);
                /// Upper limit for vCPU hot-add. Default: `vcpus`.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                vcpus_max: [Option<u8>]
                    ("vCPU hot-add limit", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(1, VCPUS_MAX as u64),
                    ]);
                /// Number of virtual NUMA nodes, 1 to 8; 1 exposes no NUMA topology. Default: the number of
                /// host nodes needed to fit the VM. Each is placed on a host node if the host has enough.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                numa_nodes: [Option<u8>]
                    ("NUMA nodes", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(1, NUMA_NODES_MAX as u64),
                    ]);
                /// Watchdog device and its timeout action.
                #[serde(default, skip_serializing_if = "Watchdog::is_none")]
                watchdog: [Watchdog]
                    ("Watchdog", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Whether the VM has a TPM 2.0. The default depends on the guest operating system.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                tpm: [Option<bool>]
                    ("TPM", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Machine type. Default: the latest that all hosts support.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                machine: [Option<MachineType>]
                    ("Machine type", 4, Deferred, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
            }
            plain {
                /// Firmware type. Default: `uefi`. Direct kernel boot uses no firmware.
                firmware: [Firmware] set [Firmware]
                    ("Firmware", 3, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Whether to add Microsoft's 2023 Secure Boot certificates at each boot if they are
                /// missing, as in VMs created before they were included. Adding them changes TPM
                /// measurements: suspend BitLocker first.
                enroll_2023_certificates: [bool] set [bool]
                    ("2023 Secure Boot certificates", 3, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                    ]);
                /// Whether the VM has a virtio-vsock device, for connections without a network.
                vsock: [bool] set [bool]
                    ("vsock", 2, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Whether to save a memory dump on the host when a panic, the watchdog or a triple
                /// fault stops the VM. Changeable at any time, and effective from the next start.
                dump_on_crash: [bool] set [bool]
                    ("Memory dump after a crash", 2, Deferred, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// Downtime target for live migration in milliseconds, 1 to 60000. Default: 100.
                /// Changeable at any time.
                migration_downtime_ms: [Option<u32>] set [u32]
                    ("Migration downtime target", 3, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], [
                        range(1, MIGRATION_DOWNTIME_MS_MAX as u64).unit("ms").hint("specify the downtime in milliseconds"),
                    ]);
                /// Free-form plain text, at most 4096 bytes. Changeable at any time.
                notes: [String] set [String]
                    ("Notes", 3, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], [bytes(NOTES_LEN_MAX)]);
                /// At most 32 labels, unique ignoring case: names that may also contain `:`, `=`
                /// and `/`. An update replaces the whole list. Changeable at any time.
                #[serde(deserialize_with = "Name::deserialize_tags")]
                tags: [Vec<Name>] set [Vec<Name>]
                    ("Tags", 3, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], [
                        entries(TAGS_MAX).hint("remove some tags"),
                    ]);
                /// Whether a VM with a display has a USB tablet, an absolute pointer that needs no
                /// driver. Default: true from machine type `q35-lqx-2` on.
                usb_tablet: [Option<bool>] set [bool]
                    ("USB tablet", 4, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Offset of the real-time clock from UTC, in seconds. From machine type
                /// `q35-lqx-2` on, it follows what the guest sets.
                rtc_offset_seconds: [i64] set [i64]
                    ("Clock offset", 4, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(-RTC_OFFSET_MAX_SECONDS, RTC_OFFSET_MAX_SECONDS as u64).unit("seconds").hint("choose an offset of less than 100 years"),
                    ]);
                /// Physical slot numbers of NICs and SCSI controllers, 1 to 8191. With
                /// `{"nic0": 192}`, Linux names that NIC `ens192`. An update replaces them all.
                slot_numbers: [BTreeMap<String, u16>] set [BTreeMap<String, u16>]
                    ("Slot numbers", 4, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        entries(DEVICES_MAX + ScsiAddress::CONTROLLERS as usize).hint("use names such as `nic0` or `pvscsi0`"),
                        range(1, *SLOT_NUMBERS.end() as u64).of_values(),
                        token().of_keys(),
                    ]);
                /// Number of hot-plug slots, up to 8. Default and minimum: 4, or 2 with direct
                /// kernel boot. Adding slots changes no PCI address.
                hotplug_slots: [Option<u8>] set [u8]
                    ("Hot-plug slots", 5, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(2, HOTPLUG_SLOTS_MAX as u64),
                    ]);
                /// Number of I/O threads for each virtio or SCSI disk, 1 to 8, and at most one per
                /// queue. Default: 1.
                io_threads: [Option<u8>] set [u8]
                    ("I/O threads", 5, Restart, VmConfigure, [Copy, Copy, Keep, Keep, Copy], [
                        range(1, QUEUES_MAX as u64),
                    ]);
                /// Whether the guest can run its own hypervisor, as Hyper-V, WSL 2 and Credential
                /// Guard do. The VM then runs only on hosts that support nested virtualization.
                nested_virtualization: [bool] set [bool]
                    ("Nested virtualization", 5, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Percentage of the memory that is guaranteed in RAM, 0 to 100. The rest can move
                /// to the host's memory tier, unless the VM has huge pages or passthrough devices.
                /// Default: that of the resource pool, or else 100. Changeable at any time.
                memory_guarantee_percent: [Option<u8>] set [u8]
                    ("Memory guarantee", 5, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], [
                        range(0, 100).unit("percent"),
                    ]);
            }
            resolved {
                /// Action when the guest hangs.
                #[serde(default, skip_serializing_if = "OnHang::is_stay")]
                on_hang: [OnHang]
                    ("When the guest hangs", 2, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// HA policy on host failure.
                #[serde(default, skip_serializing_if = "OnHostLoss::is_restart")]
                on_host_loss: [OnHostLoss]
                    ("After a host failure", 1, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// Priority for automatic starts.
                #[serde(default, skip_serializing_if = "RestartPriority::is_normal")]
                restart_priority: [RestartPriority]
                    ("Restart priority", 2, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// VMs that must be healthy before this VM starts automatically after a host failure or boot.
                /// At most 16.
                #[serde(default, skip_serializing_if = "Vec::is_empty")]
                start_after: [Vec<Ref>]
                    ("Start after", 2, Live, VmConfigure, [Copy, Omit, Keep, Keep, Copy], [
                        entries(START_AFTER_MAX).measured_by(distinct).hint("omit indirect dependencies"),
                    ]);
                /// Placement rules.
                #[serde(default, skip_serializing_if = "Affinity::is_none")]
                affinity: [Affinity]
                    ("Placement rules", 2, Deferred, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// CPU pinning and memory backing.
                #[serde(default, skip_serializing_if = "Backing::is_none")]
                backing: [Backing]
                    ("Pinning and huge pages", 2, Restart, ClusterOperate, [Copy, Custom, Custom, Keep, Omit], [
                    ]);
                /// The resource pool that contains the VM. Default: the project's pool, if any.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                resource_pool: [Option<Ref>]
                    ("Resource pool", 3, Live, ClusterOperate, [Copy, Omit, Keep, Keep, Copy], []);
                /// PCI passthrough devices, at most 8. Requires `host`.
                #[serde(default, skip_serializing_if = "Vec::is_empty")]
                passthrough: [Vec<PciAddress>]
                    ("PCI passthrough", 2, HotPlug, ClusterOperate, [Omit, Omit, Keep, Omit, Omit], [
                        entries(PASSTHROUGH_MAX).hint("specify fewer devices"),
                    ]);
                /// PCI slots by device, such as `{"disk0": 1, "nic0": 5}`. Other devices get free slots.
                #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
                pci_slots: [BTreeMap<String, u8>]
                    ("PCI slots", 4, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        entries(32 + DISKS_MAX).hint("use names from the VM's `pci_devices`, such as `disk0` or `nic1`"),
                        range(0, 254).hint("choose a free slot").of_values(),
                        token().of_keys(),
                    ]);
                /// Shared folders.
                #[serde(default, skip_serializing_if = "Vec::is_empty")]
                folders: [Vec<FolderSpec>]
                    ("Shared folders", 2, Restart, VmConfigure, [Custom, Omit, Keep, Omit, Omit], [
                        entries(FOLDERS_MAX).hint("specify fewer devices"),
                    ]);
                /// cloud-init settings, which the guest reads from a NoCloud seed.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                cloud_init: [Option<Box<CloudInit>>]
                    ("cloud-init", 3, Deferred, VmConfigure, [Custom, Omit, Copy, Copy, Copy], []);
                /// A complete `ovf-env.xml` of at most 128 KiB, which the guest reads from a CD labelled
                /// `OVF ENV`. It is never returned.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                ovf_environment: [Option<Secret>]
                    ("OVF environment", 3, Restart, VmConfigure, [Copy, Omit, Copy, Copy, Copy], [
                        bytes(OVF_ENVIRONMENT_LEN_MAX).hint("use fewer or shorter properties"),
                    ]);
                /// Target host. By default, the placement policy chooses among hosts that can access the
                /// volumes and support the CPU model.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                host: [Option<Ref>]
                    ("Host", 1, Never, VmConfigure, [Omit, Omit, Keep, Omit, Omit], []);
            }
            added {
                /// Whether deleting the VM or one of its attached volumes is refused. Changeable at
                /// any time.
                deletion_protection: [bool] set [bool]
                    ("Deletion protection", 7, Live, VmConfigure, [Omit, Omit, Keep, Keep, Copy], []);
                /// Whether a model-specific register that KVM does not know reads as zero and ignores
                /// writes. Otherwise the guest gets a general protection fault.
                ignore_unknown_msrs: [bool] set [bool]
                    ("Ignore unknown MSRs", 7, Restart, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// Number of cores of each CPU socket, 1 to 128. The vCPUs fill one socket after
                /// another, also when they are hot-added. Default: one socket for each NUMA node.
                cores_per_socket: [Option<u8>] set [u8]
                    ("Cores per socket", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(1, VCPUS_MAX as u64),
                    ]);
                /// SMBIOS serial number. If it is empty, the guest sees the UUID. A clone does not
                /// get it.
                serial: [String] set [String]
                    ("Serial number", 7, Restart, VmConfigure, [Omit, Omit, Keep, Custom, Copy], [
                        bytes(SMBIOS_TEXT_MAX),
                    ]);
                /// Whether SMBIOS holds the UUID in VMware's byte order. The guest then reads the
                /// bytes of the first three fields in reverse, as it does in vSphere.
                vmware_uuid_order: [bool] set [bool]
                    ("VMware's UUID byte order", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Other SMBIOS strings, by their names in Linux's `/sys/class/dmi/id`, such as
                /// `sys_vendor` and `product_name`, or as `oem_string_1` to `oem_string_4`. An
                /// update replaces them all.
                smbios: [std::collections::BTreeMap<String, String>]
                    set [std::collections::BTreeMap<String, String>]
                    ("SMBIOS strings", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        entries(SMBIOS_KEYS.len()),
                        bytes(SMBIOS_TEXT_MAX).of_values(),
                        token().of_keys(),
                    ]);
                /// Whether VMware Tools in the guest can reach the host, to serve as the guest
                /// agent and to read guestinfo. The host must support it.
                vmware_tools: [bool] set [bool]
                    ("VMware Tools", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
            }
            $($input)*
        }
    };
}

/// Expands the settings of a disk, like [`vm_table!`](crate::vm_table).
#[doc(hidden)]
#[macro_export]
macro_rules! disk_table {
    ($($input:tt)*) => {
        $crate::expand_table! {
            resolved {
                /// Volume name or ID.
                volume: [Ref]
                    ("Volume", 1, Never, VmConfigure, [Custom, Custom, Copy, Custom, Custom], []);
                /// Whether the disk is read-only.
                #[serde(default)]
                read_only: [bool]
                    ("Read-only", 1, HotPlug, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// I/O limits.
                #[serde(default, skip_serializing_if = "RateLimits::is_empty")]
                limits: [RateLimits]
                    ("I/O limits", 1, Live, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Disk bus. Default: a bus that the guest operating system supports without extra drivers.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                bus: [Option<DiskBus>]
                    ("Bus", 1, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Controller and target on `pvscsi`, `lsi-sas` or `lsi`. On another bus, the address is only reserved.
                /// Default: the disk's previous address, or a free one. An address makes `pvscsi` the default bus.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                scsi_address: [Option<ScsiAddress>]
                    ("SCSI address", 4, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Number of virtio queues, 1 to 8. Default: one per vCPU at boot, or 1 on machine type
                /// `q35-lqx-1`. Only for `virtio` and `scsi`.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                queues: [Option<u8>]
                    ("Queues", 2, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(1, QUEUES_MAX as u64).hint("omit `queues` for the default"),
                    ]);
                /// Action on a host I/O error.
                #[serde(default, skip_serializing_if = "OnDiskError::is_report")]
                on_error: [OnDiskError]
                    ("After an I/O error", 2, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Physical sector size that the guest sees, in bytes: 512 or 4096. Default: unchanged for a
                /// disk that the VM already has, otherwise 4096.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                physical_sector_size: [Option<u16>]
                    ("Physical sector size", 5, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(512, 4096).unit("bytes").hint("choose 512 or 4096"),
                    ]);
            }
            added {
                /// Vendor that a SCSI disk reports, at most 8 characters. Empty for the default.
                vendor: [String] set [String]
                    ("Vendor", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        bytes(DISK_VENDOR_MAX),
                    ]);
                /// Product name or model, at most 40 characters. SCSI shows the first 16, and
                /// `virtio` none. Empty for the default.
                product: [String] set [String]
                    ("Product", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        bytes(DISK_PRODUCT_MAX),
                    ]);
                /// Serial number, at most 64 characters. `virtio`, `sata` and `nvme` show the first
                /// 20. If it is empty, the guest sees the end of the volume's ID.
                serial: [String] set [String]
                    ("Serial number", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Essential], [
                        bytes(DISK_SERIAL_MAX),
                    ]);
                /// World Wide Name: 16 or 32 hexadecimal digits in lower case, unique in the VM.
                /// `sata` shows only one of 16 digits, and `virtio` none. Empty for none.
                wwn: [String] set [String]
                    ("WWN", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Essential], [token()]);
            }
            $($input)*
        }
    };
}

/// Expands the settings of a NIC, like [`vm_table!`](crate::vm_table).
#[doc(hidden)]
#[macro_export]
macro_rules! nic_table {
    ($($input:tt)*) => {
        $crate::expand_table! {
            resolved {
                /// Network name or ID.
                network: [Ref]
                    ("Network", 1, Live, VmConfigure, [Copy, Copy, Copy, Copy, Custom], []);
                /// Unicast MAC address, as `aa:bb:cc:dd:ee:ff`. Generated by default.
                #[serde(default)]
                mac: [Option<String>]
                    ("MAC address", 1, Never, VmConfigure, [Omit, Omit, Copy, Custom, Copy], [token()]);
                /// Network rate limits.
                #[serde(default, skip_serializing_if = "NicLimits::is_empty")]
                limits: [NicLimits]
                    ("Rate limits", 1, Live, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// NIC model. Default: a model that the guest operating system supports without extra drivers.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                model: [Option<NicModel>]
                    ("Model", 2, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], []);
                /// Number of queue pairs, 1 to 8. Default: one per vCPU at boot, or 1 on machine type
                /// `q35-lqx-1`. Only for `virtio` and `vmxnet3`.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                queues: [Option<u8>]
                    ("Queues", 2, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(1, QUEUES_MAX as u64).hint("omit `queues` for the default"),
                    ]);
                /// Security groups and anti-spoofing. Default: anti-spoofing without groups, or the current
                /// settings if the VM already has a NIC with this MAC address.
                #[serde(default, skip_serializing_if = "Option::is_none")]
                security: [Option<NicSecuritySpec>]
                    ("Security", 3, Live, VmConfigure, [Custom, Custom, Custom, Copy, Custom], []);
            }
            added {
                /// Whether the cable is unplugged: the guest sees no link, and no frame passes.
                /// Changeable while the VM runs. An update that omits it keeps the NIC's value.
                disconnected: [bool] set [bool]
                    ("Disconnected", 7, Live, VmConfigure, [Copy, Copy, Keep, Keep, Copy], []);
                /// ACPI index of an onboard NIC, unique in the VM, or 0 for none. With 1, Linux names
                /// the NIC `eno1`. A NIC with an index cannot be hot-added.
                acpi_index: [u32] set [u32]
                    ("ACPI index", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        range(0, u32::MAX as u64),
                    ]);
                /// ACPI label, such as `Ethernet0`, after which Windows can name the NIC. It requires
                /// an index.
                acpi_label: [String] set [String]
                    ("ACPI label", 7, Restart, VmConfigure, [Copy, Copy, Copy, Copy, Copy], [
                        bytes(ACPI_LABEL_MAX),
                    ]);
            }
            $($input)*
        }
    };
}
