//! The syntax of `--disk` and `--network`, and the options that `lqx vm show` prints for them.

use api::security_groups::NicSecuritySpec;
use api::vms::{Disk, DiskSpec, Nic, NicSpec, ScsiAddress};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::args::{reference, yes_or_no};
use crate::failure::Failure;
use crate::limits;
use crate::output::word;

pub(super) const DISK_HELP: &str = "Disk syntax (the default bus depends on the guest OS):
  VOLUME[:ro][,bus=virtio|nvme|scsi|sata|pvscsi|lsi-sas|lsi][,scsi=CONTROLLER:TARGET]
        [,queues=N][,on_error=report|pause|ignore]
        [,physical_sector_size=512|4096][,LIMIT=VALUE]...
        [,vendor=TEXT][,product=TEXT][,serial=TEXT][,wwn=HEX]";
pub(super) const NIC_HELP: &str = "NIC syntax (the default model depends on the guest OS):
  NETWORK[,MAC][,model=virtio|e1000e|e1000|vmxnet3][,queues=N][,disconnected=yes|no]
         [,receive.LIMIT=VALUE][,transmit.LIMIT=VALUE]...[,acpi_index=N][,acpi_label=TEXT]
         [,group=SECURITY_GROUP]...[,address=IP]...[,anti_spoofing=on|off]";
pub(super) const LIMIT_HELP: &str = "Limits (with values such as 500 or 50M):
  bytes_per_second, bytes_burst, operations_per_second, operations_burst";

/// `data` or `data:ro`, `bus=nvme`, `queues=4`, `on_error=pause`, and limits.
pub(super) fn disk(text: &str) -> Result<DiskSpec, Failure> {
    let mut words = text.split(',').map(str::trim).collect();
    let bus = take(&mut words, "bus=")?;
    let scsi_address = take::<String>(&mut words, "scsi=")?.map(|text| {
        let address = text.parse::<ScsiAddress>();
        address.map_err(|error| Failure::Usage(format!("`scsi={text}`: {error}")))
    });
    let queues = take(&mut words, "queues=")?;
    let on_error = take(&mut words, "on_error=")?.unwrap_or_default();
    let physical_sector_size = take(&mut words, "physical_sector_size=")?;
    let vendor = take_text(&mut words, "vendor=")?;
    let product = take_text(&mut words, "product=")?;
    let serial = take_text(&mut words, "serial=")?;
    let wwn = take_text(&mut words, "wwn=")?.map(|it| super::identity::wwn(&it));
    let (limits, words) = limits::of_disk(words.into_iter())?;
    let [text] = words.as_slice() else {
        return Err(Failure::Usage(format!(
            "`{text}`: expected VOLUME[:ro][,OPTION=VALUE]..."
        )));
    };
    let (volume, read_only) = match text.strip_suffix(":ro") {
        Some(volume) => (volume, true),
        None => (*text, false),
    };
    let disk = DiskSpec {
        read_only,
        limits,
        bus,
        scsi_address: scsi_address.transpose()?,
        queues,
        on_error,
        physical_sector_size,
        vendor,
        product,
        serial,
        wwn,
        ..DiskSpec::new(reference(volume)?)
    };
    Ok(disk)
}

/// `lab` or `lab,02:00:00:00:00:01`, `model=e1000e`, `queues=4`, and limits.
pub(super) fn nic(text: &str) -> Result<NicSpec, Failure> {
    let mut words = text.split(',').map(str::trim).collect();
    let model = take(&mut words, "model=")?;
    let queues = take(&mut words, "queues=")?;
    let disconnected = take::<String>(&mut words, "disconnected=")?.map(|it| yes_or_no(&it));
    let disconnected = (disconnected.transpose())
        .map_err(|_| Failure::Usage("`disconnected=`: expected `yes` or `no`".to_owned()))?;
    let acpi_index = take(&mut words, "acpi_index=")?;
    let acpi_label = take_text(&mut words, "acpi_label=")?;
    let security = take_security(&mut words)?;
    let (limits, words) = limits::of_nic(words.into_iter())?;
    let (network, mac) = match words.as_slice() {
        [network] => (network, None),
        [network, mac] => (network, Some((*mac).to_owned())),
        _ => {
            return Err(Failure::Usage(format!(
                "`{text}`: expected NETWORK[,MAC][,OPTION=VALUE]..."
            )));
        }
    };
    let nic = NicSpec {
        mac,
        limits,
        model,
        queues,
        security,
        disconnected,
        acpi_index,
        acpi_label,
        ..NicSpec::new(reference(network)?)
    };
    Ok(nic)
}

/// Removes `group=`, `address=` and `anti_spoofing=` from the list. `None` if there are none.
fn take_security(words: &mut Vec<&str>) -> Result<Option<NicSecuritySpec>, Failure> {
    let (mut spec, count) = (NicSecuritySpec::default(), words.len());
    for word in std::mem::take(words) {
        match word.split_once('=') {
            Some(("group", group)) => spec.groups.push(reference(group)?),
            Some(("address", address)) => spec.addresses.push(address.to_owned()),
            Some(("anti_spoofing", value @ ("on" | "off"))) => spec.anti_spoofing = value == "on",
            Some(("anti_spoofing", _)) => {
                return Err(Failure::Usage(format!("`{word}`: expected `on` or `off`")));
            }
            _ => words.push(word),
        }
    }
    Ok((words.len() < count).then_some(spec))
}

/// Takes the word that begins so off the list; what follows is a number, or a word of the API.
fn take<T: DeserializeOwned>(words: &mut Vec<&str>, name: &str) -> Result<Option<T>, Failure> {
    let Some(text) = take_text(words, name)? else {
        return Ok(None);
    };
    let value = (text.parse::<u64>()).map_or(Value::from(text.as_str()), Value::from);
    serde_json::from_value(value)
        .map_err(|error| Failure::Usage(format!("`{name}{text}`: {error}")))
}

/// Like [`take`], for text that may consist of digits.
fn take_text(words: &mut Vec<&str>, name: &str) -> Result<Option<String>, Failure> {
    let said: Vec<_> = words
        .extract_if(.., |word| word.starts_with(name))
        .collect();
    match said.as_slice() {
        [] => Ok(None),
        [word] => Ok(Some(word[name.len()..].to_owned())),
        _ => Err(Failure::Usage(format!("`{name}` is specified twice"))),
    }
}

pub(super) fn disk_options(disk: &Disk) -> String {
    let mut options = vec![word(&disk.bus)];
    options.extend(disk.address().map(|it| format!("scsi={it}")));
    options.extend(disk.read_only.then(|| "read-only".to_owned()));
    options.extend(disk.queues.map(|count| format!("queues={count}")));
    options
        .extend((!disk.on_error.is_report()).then(|| format!("on_error={}", word(&disk.on_error))));
    options.extend(limits::show("", &disk.limits));
    options.extend((disk.physical_sector_size).map(|it| format!("physical_sector_size={it}")));
    let identity = [
        ("vendor", &disk.vendor),
        ("product", &disk.product),
        ("serial", &disk.serial),
        ("wwn", &disk.wwn),
    ];
    let identity = identity.iter().filter(|(_, text)| !text.is_empty());
    options.extend(identity.map(|(name, text)| format!("{name}={text}")));
    options.join(", ")
}

pub(super) fn nic_options(nic: &Nic) -> String {
    let mut options = vec![word(&nic.model)];
    options.extend(nic.disconnected.then(|| "disconnected".to_owned()));
    options.extend(nic.queues.map(|count| format!("queues={count}")));
    options.extend((nic.acpi_index != 0).then(|| format!("acpi_index={}", nic.acpi_index)));
    options.extend((!nic.acpi_label.is_empty()).then(|| format!("acpi_label={}", nic.acpi_label)));
    options.extend(limits::show("receive.", &nic.limits.receive));
    options.extend(limits::show("transmit.", &nic.limits.transmit));
    options.join(", ")
}

#[cfg(test)]
mod tests {
    use api::vms::{DiskBus, NicModel, OnDiskError};

    use super::*;

    #[test]
    fn disks_and_nics_are_read() {
        assert!(disk("data:ro").unwrap().read_only);
        assert!(!disk("data").unwrap().read_only);
        assert_eq!(disk("data").unwrap().bus, None);
        assert_eq!(disk("data:ro,bus=nvme").unwrap().bus, Some(DiskBus::Nvme));
        assert_eq!(disk("data,bus=ide").unwrap_err().status(), 2);
        let address = disk("data,scsi=1:15").unwrap().scsi_address.unwrap();
        assert_eq!((address.controller, address.target), (1, 15));
        for bad in ["data,scsi=1", "data,scsi=a:b", "data,scsi=0:256"] {
            assert_eq!(disk(bad).unwrap_err().status(), 2, "{bad}");
        }
        let patient = disk("data,queues=4,on_error=pause").unwrap();
        assert_eq!(
            (patient.queues, patient.on_error),
            (Some(4), OnDiskError::Pause)
        );
        for bad in ["lab,queues=many", "lab,queues=256", "lab,queues=2,queues=3"] {
            assert_eq!(nic(bad).unwrap_err().status(), 2, "{bad}");
        }
        assert_eq!(disk("da/ta").unwrap_err().status(), 2);
        assert_eq!(
            nic("lab,02:00:00:00:00:01").unwrap().mac.as_deref(),
            Some("02:00:00:00:00:01")
        );
        assert_eq!(nic("lab").unwrap().mac, None);
        let old = nic("lab,model=e1000e").unwrap();
        assert_eq!(old.model, Some(NicModel::E1000e));
        let limited = disk("data:ro,operations_per_second=500").unwrap();
        assert!(limited.read_only);
        assert_eq!(limited.limits.operations_per_second, Some(500));
        let limited = nic("lab,02:00:00:00:00:01,receive.bytes_per_second=1M").unwrap();
        assert_eq!(limited.limits.receive.bytes_per_second, Some(1 << 20));
        assert!(limited.mac.is_some());
        assert_eq!(disk("data,other").unwrap_err().status(), 2);
        assert_eq!(nic("lab,a,b").unwrap_err().status(), 2);
    }
}
