//! What this machine has.

use api::hosts::{CpuWeakness, CpuWord, DiskInfo, Inventory, NicInfo, NumaNode};
use api::vms::CpuModel;
pub use hostd_sys::memory::{Node, memory, nodes};
use vmm::arch::x86_64::cpu_model;
use vmm::config;

use super::blocks::{self, Block};
use super::content::Content;
use super::{Roots, text};

/// Everything, looked at now. Reads the edges of every disk: call it from a blocking task.
pub fn inventory(roots: &Roots) -> Inventory {
    let (cpu_model, cpus) = cpus(roots);
    let (cpu_models, cpu_features) = offered(roots);
    Inventory {
        cpu_model,
        cpus,
        memory: memory(roots),
        kvm: kvm(roots),
        product: product(roots),
        disks: disks(roots),
        nics: nics(roots),
        cpu_models,
        cpu_features,
    }
}

/// Model and number of logical CPUs.
pub fn cpus(roots: &Roots) -> (String, u32) {
    let info = text(roots.proc.join("cpuinfo"));
    let value = |line: &str| line.split_once(':').map(|(_, v)| v.trim().to_owned());
    let model = info.lines().find(|line| line.starts_with("model name"));
    let count = info
        .lines()
        .filter(|line| line.starts_with("processor"))
        .count();
    (
        model.and_then(value).unwrap_or_default(),
        u32::try_from(count).unwrap_or(u32::MAX),
    )
}

/// The NUMA nodes as the cluster is told of them; none if there is only one.
pub fn numa(roots: &Roots) -> Vec<NumaNode> {
    let nodes = nodes(roots);
    if nodes.len() < 2 {
        return Vec::new();
    }
    let told = nodes.iter().map(|node| NumaNode {
        cpus: node.cpus.as_ref().map_or(0, |cpus| cpus.iter().count()) as u32,
        memory: node.memory,
    });
    told.collect()
}

/// Which weaknesses the processor has that its kernel knows, and what that does about them: see Linux'
/// `Documentation/admin-guide/hw-vuln`. What only a processor with two threads at work in a core has open is open.
pub fn weaknesses(roots: &Roots) -> Vec<CpuWeakness> {
    let folder = roots.sys.join("devices/system/cpu/vulnerabilities");
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let weaknesses = files.filter_map(|file| {
        let name = file.file_name().into_string().ok()?;
        let answer = text(file.path());
        let said = answer.to_lowercase();
        let open = said.contains("vulnerable") || said.starts_with("unknown");
        (!answer.is_empty() && answer != "Not affected").then_some(CpuWeakness {
            name,
            answer,
            open,
        })
    });
    let mut weaknesses: Vec<_> = (weaknesses.chain(super::performance::weakness(roots))).collect();
    weaknesses.sort_by(|one, other| one.name.cmp(&other.name));
    weaknesses
}

pub(super) fn open_kvm(roots: &Roots) -> std::io::Result<std::fs::File> {
    std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(roots.dev.join("kvm"))
}

/// `/dev/kvm` opens.
pub fn kvm(roots: &Roots) -> bool {
    open_kvm(roots).is_ok()
}

/// What VMs here can be shown of the processor; nothing where KVM does not say.
fn offered(roots: &Roots) -> (Vec<CpuModel>, Vec<CpuWord>) {
    let Ok(offer) = open_kvm(roots).and_then(cpu_model::offered) else {
        return (Vec::new(), Vec::new());
    };
    let models = offer.models.into_iter().map(|model| match model {
        config::CpuModel::V2 => CpuModel::V2,
        config::CpuModel::V3 => CpuModel::V3,
        config::CpuModel::V4 => CpuModel::V4,
        config::CpuModel::Baseline(_)
        | config::CpuModel::Limited { .. }
        | config::CpuModel::Nested(_) => CpuModel::Cluster,
        config::CpuModel::Host => CpuModel::Host,
    });
    (models.collect(), super::cpu::words(offer.words))
}

/// Vendor and product from SMBIOS.
pub fn product(roots: &Roots) -> String {
    let id = roots.sys.join("class/dmi/id");
    let both = format!(
        "{} {}",
        text(id.join("sys_vendor")),
        text(id.join("product_name"))
    );
    both.trim().to_owned()
}

/// The server's serial number from SMBIOS, or else that of its chassis. Empty if there is none.
pub fn serial(roots: &Roots) -> String {
    let read = |name: &str| text(roots.sys.join("class/dmi/id").join(name));
    let placeholders = [
        "",
        "default string",
        "not specified",
        "to be filled by o.e.m.",
    ];
    let mut serials = ["product_serial", "chassis_serial"].into_iter().map(read);
    let serial = serials.find(|it| !placeholders.contains(&it.to_lowercase().as_str()));
    serial.unwrap_or_default()
}

/// The disks, with what is on them.
pub fn disks(roots: &Roots) -> Vec<DiskInfo> {
    let mut disks = blocks::all(roots);
    disks.retain(Block::is_disk);
    let contents = disks.iter().zip(Content::of_each(&disks));
    contents.map(|(block, it)| disk(block, &it)).collect()
}

/// One disk, as the API shows it.
pub fn disk(block: &Block, content: &Content) -> DiskInfo {
    let words = match (&block.used_by, block.san) {
        (Some(why), _) => format!("{content}, in use ({why})"),
        (None, Some(san)) => format!("{content}, {san}"),
        (None, None) => content.to_string(),
    };
    DiskInfo {
        name: block.name.clone(),
        size_bytes: block.len,
        model: block.model.clone(),
        serial: block.serial.clone(),
        removable: block.removable,
        content: words,
        blank: content.is_blank() && block.used_by.is_none(),
    }
}

/// The physical NICs (and virtio ones): those with a device behind them.
pub fn nics(roots: &Roots) -> Vec<NicInfo> {
    let class = roots.sys.join("class/net");
    let mut found: Vec<NicInfo> = std::fs::read_dir(&class)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| class.join(name).join("device").exists())
        .map(|name| NicInfo {
            mac: text(class.join(&name).join("address")),
            carrier: text(class.join(&name).join("carrier")) == "1",
            // Addresses come from rtnetlink: `network::address` fills them in.
            addresses: Vec::new(),
            name,
        })
        .collect();
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weaknesses_are_told_and_those_that_stay_open() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        assert_eq!(weaknesses(&roots), []);
        let files = roots.sys.join("devices/system/cpu/vulnerabilities");
        std::fs::create_dir_all(&files).unwrap();
        for (name, answer) in [
            ("tsx_async_abort", "Not affected"),
            ("mds", "Mitigation: Clear CPU buffers; SMT vulnerable"),
            ("itlb_multihit", "KVM: Mitigation: Split huge pages"),
            ("srbds", "Unknown: Dependent on hypervisor status"),
            ("meltdown", "Vulnerable"),
        ] {
            std::fs::write(files.join(name), format!("{answer}\n")).unwrap();
        }
        let told = weaknesses(&roots).into_iter();
        let told: Vec<_> = told.map(|it| (it.name, it.open)).collect();
        let told: Vec<_> = told.iter().map(|(name, open)| (&**name, *open)).collect();
        let expected = [
            ("itlb_multihit", false),
            ("mds", true),
            ("meltdown", true),
            ("srbds", true),
        ];
        assert_eq!(told, expected);
    }

    #[test]
    fn numa_nodes_are_told_with_their_processors_and_memory_where_there_are_several() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots {
            sys: folder.path().to_owned(),
            ..Roots::default()
        };
        let node = |number: u32, cpus: &str, kib: u64| {
            let node = folder
                .path()
                .join(format!("devices/system/node/node{number}"));
            std::fs::create_dir_all(&node).unwrap();
            std::fs::write(node.join("cpulist"), format!("{cpus}\n")).unwrap();
            let meminfo =
                format!("Node {number} MemTotal:  {kib} kB\nNode {number} MemFree: 1 kB\n");
            std::fs::write(node.join("meminfo"), meminfo).unwrap();
        };
        assert_eq!(numa(&roots), []);
        node(0, "0-3,8-11", 2048 * 1024);
        assert_eq!(numa(&roots), []);
        node(10, "12", 1024 * 1024);
        node(2, "4-7", 4096 * 1024);
        // One that has processors alone.
        node(3, "13", 0);
        let nodes = numa(&roots).into_iter();
        let nodes: Vec<(u32, u64)> = nodes.map(|node| (node.cpus, node.memory.0)).collect();
        assert_eq!(nodes, [(8, 2048), (4, 4096), (1, 1024)]);
    }
}
