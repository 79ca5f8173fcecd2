//! The stable codes of faults and conditions.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ErrorCode;

/// The name of a code that this version does not have. Only [`FaultCode::parse`] creates one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnknownCode(Box<str>);

macro_rules! fault_codes {
    (
        errors { $($(#[$error_doc:meta])* $error:ident = $error_name:literal,)* }
        faults { $($(#[$fault_doc:meta])* $fault:ident = $fault_name:literal,)* }
    ) => {
        /// Identifies a fault or a condition. Serialized as its `snake_case` name.
        #[derive(Clone, PartialEq, Eq)]
        pub enum FaultCode {
            $(#[doc = $error_name] #[doc = ""] $(#[$error_doc])* $error,)*
            $(#[doc = $fault_name] #[doc = ""] $(#[$fault_doc])* $fault,)*
            /// A code of another version, which is stored and forwarded unchanged.
            Unknown(UnknownCode),
        }

        impl FaultCode {
            /// The code with this name. A known name never becomes [`Self::Unknown`].
            pub fn parse(name: &str) -> Self {
                match name {
                    $($error_name => Self::$error,)*
                    $($fault_name => Self::$fault,)*
                    _ => Self::Unknown(UnknownCode(name.into())),
                }
            }

            /// The name in JSON.
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$error => $error_name,)*
                    $(Self::$fault => $fault_name,)*
                    Self::Unknown(code) => &code.0,
                }
            }

            /// The API error code with the same name, if there is one.
            pub fn error_code(&self) -> Option<ErrorCode> {
                match self {
                    $(Self::$error => Some(ErrorCode::$error),)*
                    _ => None,
                }
            }
        }

        impl From<ErrorCode> for FaultCode {
            fn from(code: ErrorCode) -> Self {
                match code {
                    $(ErrorCode::$error => Self::$error,)*
                }
            }
        }

        #[cfg(test)]
        const KNOWN: &[FaultCode] = &[$(FaultCode::$error,)* $(FaultCode::$fault,)*];
    };
}

// Names are stored and never change.
fault_codes! {
    errors {
        BadRequest = "bad_request",
        Invalid = "invalid",
        Unauthenticated = "unauthenticated",
        TotpRequired = "totp_required",
        Forbidden = "forbidden",
        NotFound = "not_found",
        MethodNotAllowed = "method_not_allowed",
        Exists = "exists",
        InUse = "in_use",
        WrongPhase = "wrong_phase",
        RevisionConflict = "revision_conflict",
        IdempotencyMismatch = "idempotency_mismatch",
        Exhausted = "exhausted",
        NotReady = "not_ready",
        UnsafeToStop = "unsafe_to_stop",
        /// Also missing or corrupt data in a backup repository.
        ChecksumMismatch = "checksum_mismatch",
        ImageUnusable = "image_unusable",
        TooLarge = "too_large",
        RateLimited = "rate_limited",
        SetupRequired = "setup_required",
        SetupDone = "setup_done",
        NotInstalled = "not_installed",
        WrongMode = "wrong_mode",
        ConsentRequired = "consent_required",
        Gone = "gone",
        NotImplemented = "not_implemented",
        Unavailable = "unavailable",
        Timeout = "timeout",
        Internal = "internal",
    }
    faults {
        AddressConflict = "address_conflict",
        AntiSpoofingDrops = "anti_spoofing_drops",
        AwaitsSite = "awaits_site",
        BackupMissed = "backup_missed",
        BackupMissing = "backup_missing",
        BeingCloned = "being_cloned",
        /// A shutdown waits for this VM without a time limit.
        BlocksShutdown = "blocks_shutdown",
        BmcLogFull = "bmc_log_full",
        BmcUnresponsive = "bmc_unresponsive",
        BoundToHost = "bound_to_host",
        CephTooOld = "ceph_too_old",
        ClockSkew = "clock_skew",
        ClockUnsynchronized = "clock_unsynchronized",
        ClockWrong = "clock_wrong",
        CloneFailed = "clone_failed",
        ClusterRecovered = "cluster_recovered",
        ConversionFailed = "conversion_failed",
        CopyFailed = "copy_failed",
        CopyIncomplete = "copy_incomplete",
        CopyMapLost = "copy_map_lost",
        CouldNotLeave = "could_not_leave",
        CutoverCancelled = "cutover_cancelled",
        CutoverMissed = "cutover_missed",
        CutoverStalled = "cutover_stalled",
        Deferred = "deferred",
        /// The backup's snapshot may or may not have been removed.
        DeletionInterrupted = "deletion_interrupted",
        /// A virtual device has stopped until the guest resets it.
        DeviceStopped = "device_stopped",
        DiskFailed = "disk_failed",
        /// The VM is paused until a disk works again.
        DiskFails = "disk_fails",
        DiskLocked = "disk_locked",
        DiskMissing = "disk_missing",
        DiskNotGrown = "disk_not_grown",
        DiskUnresponsive = "disk_unresponsive",
        Ended = "ended",
        FailedOver = "failed_over",
        FailoverSuspended = "failover_suspended",
        FanFailing = "fan_failing",
        FanWarning = "fan_warning",
        FilesChanged = "files_changed",
        FirmwareStateNotMoved = "firmware_state_not_moved",
        FolderFailed = "folder_failed",
        /// The guest has crashed and may be writing its own dump.
        GuestCrashed = "guest_crashed",
        GuestHangs = "guest_hangs",
        GuestMayBeFrozen = "guest_may_be_frozen",
        GuestPanicked = "guest_panicked",
        GuestSilent = "guest_silent",
        GuestTripleFault = "guest_triple_fault",
        GuestWatchdog = "guest_watchdog",
        HardwareFailing = "hardware_failing",
        HardwareWarning = "hardware_warning",
        HostDown = "host_down",
        /// The VM's host has failed, and no other host can run it.
        HostLost = "host_lost",
        HostPending = "host_pending",
        /// The VM ran without a lease on a host that was removed, and may still run there.
        HostRemoved = "host_removed",
        HostSilent = "host_silent",
        HostUnreachable = "host_unreachable",
        HostUnsteady = "host_unsteady",
        ImageLost = "image_lost",
        ImageNotCopied = "image_not_copied",
        ImageTooLarge = "image_too_large",
        ImageUnreachable = "image_unreachable",
        ImportRolledBack = "import_rolled_back",
        JoinPending = "join_pending",
        /// This host does not have the key yet. The operation is retried.
        KeyUnavailable = "key_unavailable",
        LaunchFailed = "launch_failed",
        LeaseNotOver = "lease_not_over",
        LeavingHost = "leaving_host",
        LocksLost = "locks_lost",
        LogEntriesLost = "log_entries_lost",
        MediumNotChanged = "medium_not_changed",
        MemoryFailing = "memory_failing",
        MemoryLimitNotRaised = "memory_limit_not_raised",
        MemoryWarning = "memory_warning",
        MergeFailed = "merge_failed",
        MigrationAborted = "migration_aborted",
        MigrationFailed = "migration_failed",
        MigrationRefused = "migration_refused",
        MoveFailed = "move_failed",
        MtuTooLarge = "mtu_too_large",
        NetworkError = "network_error",
        NetworkFailed = "network_failed",
        NetworkNotReady = "network_not_ready",
        NetworkSettings = "network_settings",
        NicInUse = "nic_in_use",
        NoBacking = "no_backing",
        NoClusterFound = "no_cluster_found",
        NoDriver = "no_driver",
        NoFirmware = "no_firmware",
        NoFreeSlot = "no_free_slot",
        NoKvm = "no_kvm",
        NoLink = "no_link",
        NoManagementAddress = "no_management_address",
        NoPciDevice = "no_pci_device",
        /// The VM is paused because its storage is full.
        NoRoom = "no_room",
        NoSpace = "no_space",
        NoSuchNic = "no_such_nic",
        NoVirtualization = "no_virtualization",
        NotCleared = "not_cleared",
        NotEmpty = "not_empty",
        NotMigratable = "not_migratable",
        NotPlugged = "not_plugged",
        NotRemovable = "not_removable",
        NotReplicated = "not_replicated",
        NotResumed = "not_resumed",
        NotSavable = "not_savable",
        NotStarted = "not_started",
        NotSuspended = "not_suspended",
        NotTaken = "not_taken",
        OriginalChanged = "original_changed",
        Paused = "paused",
        PointRejected = "point_rejected",
        /// The pool is temporarily unusable.
        PoolAway = "pool_away",
        PoolChanged = "pool_changed",
        /// The first attempt to connect the pool is still running.
        PoolConnecting = "pool_connecting",
        PoolError = "pool_error",
        PoolLost = "pool_lost",
        PoolReadOnly = "pool_read_only",
        PoolRefused = "pool_refused",
        PoolTaken = "pool_taken",
        PoolUnreachable = "pool_unreachable",
        PoolUnsupported = "pool_unsupported",
        /// The host has stayed in service because a guest would have lost power.
        PowerAbandoned = "power_abandoned",
        PowerSupplyFailing = "power_supply_failing",
        PowerSupplyWarning = "power_supply_warning",
        ProcessDied = "process_died",
        Queued = "queued",
        Refused = "refused",
        RemovingSnapshot = "removing_snapshot",
        RepositoryLocked = "repository_locked",
        ScheduleForbidden = "schedule_forbidden",
        ScheduleMissed = "schedule_missed",
        /// Precedes every request to shut a source VM down.
        ShuttingDown = "shutting_down",
        SimulatedHost = "simulated_host",
        SnapshotDeleted = "snapshot_deleted",
        /// A task is changing the source VM's snapshots. Raises no alert.
        SnapshotTask = "snapshot_task",
        SourceAddress = "source_address",
        SourceBusy = "source_busy",
        SourceCertificate = "source_certificate",
        /// The source's disks may have changed, so the copy never continues.
        SourceChanged = "source_changed",
        SourceDisk = "source_disk",
        SourceError = "source_error",
        SourceExport = "source_export",
        SourceLocked = "source_locked",
        SourceLogin = "source_login",
        SourceMissing = "source_missing",
        SourceNotRestarted = "source_not_restarted",
        SourcePower = "source_power",
        SourcePrivilege = "source_privilege",
        SourceRunning = "source_running",
        /// A warm copy was aborted before it filled a datastore.
        SourceSpace = "source_space",
        SourceSpaceUnknown = "source_space_unknown",
        /// The source VM is orphaned or disconnected.
        SourceUnavailable = "source_unavailable",
        SourceUnprotected = "source_unprotected",
        SourceUnreachable = "source_unreachable",
        SourceUnsupported = "source_unsupported",
        /// The source has run after the last snapshot of its warm copy.
        SourceWritten = "source_written",
        StandbyFailed = "standby_failed",
        StartedWithout = "started_without",
        StillRunning = "still_running",
        StillThere = "still_there",
        /// The host shuts down or suspends its guests before it reboots or powers off.
        StoppingGuests = "stopping_guests",
        StoppingVm = "stopping_vm",
        StorageError = "storage_error",
        TakingSnapshot = "taking_snapshot",
        TargetUnreachable = "target_unreachable",
        TemperatureCritical = "temperature_critical",
        TemperatureWarning = "temperature_warning",
        TemplateFailed = "template_failed",
        TierDiskFailed = "tier_disk_failed",
        /// The only failure from which a memory tier recovers automatically.
        TierDiskUnavailable = "tier_disk_unavailable",
        TierInUse = "tier_in_use",
        TpmFailed = "tpm_failed",
        TransferInterrupted = "transfer_interrupted",
        TransferInvalid = "transfer_invalid",
        Unreachable = "unreachable",
        UplinkDegraded = "uplink_degraded",
        UploadInProgress = "upload_in_progress",
        UploadInterrupted = "upload_interrupted",
        VmDeleted = "vm_deleted",
        VmIsHere = "vm_is_here",
        VmSilent = "vm_silent",
        VmmError = "vmm_error",
        VmmOutdated = "vmm_outdated",
        VmwareToolsUnavailable = "vmware_tools_unavailable",
        /// The pool does not match the cluster state.
        VolumeChanged = "volume_changed",
        VolumeDamaged = "volume_damaged",
        VolumeFailed = "volume_failed",
        VolumeInUse = "volume_in_use",
        VolumeIncomplete = "volume_incomplete",
        /// Another client has locked the file on the server.
        VolumeLocked = "volume_locked",
        VolumeLost = "volume_lost",
        VolumeMoved = "volume_moved",
        /// The contents of the LUN do not confirm the cluster state.
        VolumeUnconfirmed = "volume_unconfirmed",
        /// An earlier cluster may have changed the volume after this cluster's last record.
        VolumeUnseen = "volume_unseen",
        WaitsForFence = "waits_for_fence",
        WaitsForGuest = "waits_for_guest",
        WaitsForHost = "waits_for_host",
        WaitsForImage = "waits_for_image",
        WaitsForOperation = "waits_for_operation",
        WaitsForVm = "waits_for_vm",
        WaitsForVms = "waits_for_vms",
        WaitsToLeave = "waits_to_leave",
        WrongFingerprint = "wrong_fingerprint",
        WrongKey = "wrong_key",
    }
}

impl FaultCode {
    /// Whether the code concerns the source of an import. This also applies to unknown codes, so
    /// that all versions raise the same alerts.
    pub fn concerns_import_source(&self) -> bool {
        self.as_str().starts_with("source_")
    }
}

impl fmt::Display for FaultCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl fmt::Debug for FaultCode {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), formatter)
    }
}

impl Serialize for FaultCode {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for FaultCode {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|name| Self::parse(&name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Two codes with one name could not both round-trip.
    #[test]
    fn every_code_round_trips_under_a_unique_name() {
        for code in KNOWN {
            assert_eq!(json!(code), code.as_str());
            assert_eq!(&from_value::<FaultCode>(json!(code)).unwrap(), code);
        }
    }

    #[test]
    fn error_codes_keep_their_names() {
        for code in KNOWN {
            let error = from_value::<ErrorCode>(json!(code)).ok();
            assert_eq!(code.error_code(), error, "{code}");
            assert!(
                error.is_none_or(|it| FaultCode::from(it) == *code),
                "{code}"
            );
        }
    }

    #[test]
    fn an_unknown_code_keeps_its_bytes() {
        for stored in [r#""source_later""#, r#""No_Space""#, r#""a\n\"ü""#, r#""""#] {
            let code: FaultCode = crate::json::from_slice(stored.as_bytes()).unwrap();
            assert!(matches!(code, FaultCode::Unknown(_)), "{stored}");
            assert_eq!(serde_json::to_string(&code).unwrap(), stored);
        }
        assert!(FaultCode::parse("source_later").concerns_import_source());
    }

    #[test]
    fn a_code_is_no_larger_than_a_string() {
        assert!(size_of::<FaultCode>() <= size_of::<String>());
    }
}
