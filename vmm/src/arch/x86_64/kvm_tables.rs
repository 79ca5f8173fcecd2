//! KVM's description of the host's CPU, before the VMM interprets it.
//!
//! The JSON form goes into support bundles. The CPU tests read the same form from `vmm/tests/cpus/`.

use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;

use kvm_bindings::{CpuId, KVM_MAX_CPUID_ENTRIES, Msrs, kvm_cpuid_entry2};
use kvm_ioctls::{Cap, Kvm};
use serde::{Deserialize, Serialize};

use super::msrs;
use crate::fds;

/// The answers of `/dev/kvm` that determine what a guest can see of the CPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvmTables {
    /// `KVM_GET_SUPPORTED_CPUID`: leaf, subleaf, flags, EAX, EBX, ECX and EDX.
    cpuid: Vec<Row<7>>,
    /// `KVM_GET_MSR_INDEX_LIST`.
    msrs: Vec<Row<1>>,
    /// The index and value of each register in `KVM_GET_MSR_FEATURE_INDEX_LIST`.
    feature_msrs: Vec<Row<2>>,
    pub(super) tsc_deadline: bool,
    pub(super) tsc_scaling: bool,
}

/// Numbers that are serialized as one string, in hexadecimal and separated by spaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
struct Row<const N: usize>([u64; N]);

impl KvmTables {
    /// Reads the tables. `kvm` is `/dev/kvm`, open for reading and writing.
    ///
    /// # Errors
    /// The file is not KVM, or KVM refused a request.
    pub fn read(kvm: File) -> io::Result<Self> {
        let kvm = fds::take_kvm(kvm.into_raw_fd()).map_err(|error| error.source)?;
        Ok(Self::query(&kvm)?)
    }

    pub(super) fn query(kvm: &Kvm) -> Result<Self, kvm_ioctls::Error> {
        let cpuid = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)?;
        let cpuid = cpuid.as_slice().iter().map(|it| {
            Row([
                it.function,
                it.index,
                it.flags,
                it.eax,
                it.ebx,
                it.ecx,
                it.edx,
            ]
            .map(u64::from))
        });
        let mut feature_msrs = Vec::new();
        for index in kvm.get_msr_feature_index_list()?.as_slice() {
            let list = Msrs::from_entries(&[msrs::entry(*index, 0)]);
            let mut list = list.expect("a list holds one MSR");
            let count = kvm.get_msrs(&mut list)?;
            let values = list.as_slice().iter().take(count);
            feature_msrs.extend(values.map(|msr| Row([msr.index.into(), msr.data])));
        }
        let msrs = kvm.get_msr_index_list()?;
        let msrs = msrs.as_slice().iter().map(|index| Row([(*index).into()]));
        Ok(Self {
            cpuid: cpuid.collect(),
            msrs: msrs.collect(),
            feature_msrs,
            tsc_deadline: kvm.check_extension(Cap::TscDeadlineTimer),
            tsc_scaling: kvm.check_extension(Cap::TscControl),
        })
    }

    pub(super) fn cpuid(&self) -> CpuId {
        let entries = self.cpuid.iter().map(|Row(row)| {
            let [function, index, flags, eax, ebx, ecx, edx] = row.map(|number| number as u32);
            kvm_cpuid_entry2 {
                function,
                index,
                flags,
                eax,
                ebx,
                ecx,
                edx,
                ..Default::default()
            }
        });
        CpuId::from_entries(&Vec::from_iter(entries)).expect("KVM returned them in one table")
    }

    /// The value of a feature MSR, or 0 if KVM does not have it.
    pub(super) fn feature_msr(&self, index: u32) -> u64 {
        let mut rows = self.feature_msrs.iter();
        let found = rows.find(|row| row.0[0] == u64::from(index));
        found.map_or(0, |row| row.0[1])
    }
}

impl<const N: usize> From<Row<N>> for String {
    fn from(Row(numbers): Row<N>) -> Self {
        numbers.map(|number| format!("{number:x}")).join(" ")
    }
}

impl<const N: usize> TryFrom<String> for Row<N> {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let numbers = text.split(' ').map(|it| u64::from_str_radix(it, 16).ok());
        let numbers: Option<Vec<_>> = numbers.collect();
        let row = numbers.and_then(|numbers| numbers.try_into().ok());
        row.map(Self)
            .ok_or_else(|| format!("`{text}` is not {N} hexadecimal numbers"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_form_keeps_every_number_and_refuses_a_malformed_row() {
        let json = r#"{"cpuid":["7 1 1 201c30 0 0 84000"],"msrs":["c0010015"],"feature_msrs":["10a 400000000d08e0eb"],"tsc_deadline":true,"tsc_scaling":false}"#;
        let tables: KvmTables = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&tables).unwrap(), json);
        let leaf = tables.cpuid().as_slice()[0];
        assert_eq!((leaf.index, leaf.eax, leaf.edx), (1, 0x20_1c30, 0x8_4000));
        assert_eq!(tables.feature_msr(0x10a), 0x4000_0000_0d08_e0eb);
        assert_eq!(tables.feature_msr(0x480), 0);
        for bad in ["", " 84000 0", " 8400g"] {
            assert!(serde_json::from_str::<KvmTables>(&json.replace(" 84000", bad)).is_err());
        }
    }
}
