//! Disks, NICs and CD-ROM drives, as `--disk`, `--network` and `--cdrom` take them and as `lqx vm show` prints them.

use api::names::Ref;
use api::vms::{CdromSpec, Disk, DiskSpec, Nic, NicSpec};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::limits;
use crate::failure::Failure;
use crate::output::word;

/// Without a name it is an empty drive.
pub(super) fn cdrom(text: &str) -> Result<CdromSpec, Failure> {
    let image = (!text.is_empty()).then(|| reference(text));
    Ok(CdromSpec {
        image: image.transpose()?,
    })
}

pub(super) fn reference(text: &str) -> Result<Ref, Failure> {
    text.parse()
        .map_err(|error| Failure::Usage(format!("`{text}`: {error}")))
}

/// `data` or `data:ro`, `bus=nvme`, `queues=4`, `on_error=pause`, and limits.
pub(super) fn disk(text: &str) -> Result<DiskSpec, Failure> {
    let mut words = text.split(',').collect();
    let bus = take(&mut words, "bus=")?;
    let queues = take(&mut words, "queues=")?;
    let on_error = take(&mut words, "on_error=")?.unwrap_or_default();
    let (limits, words) = limits::of_disk(words.into_iter())?;
    let [text] = words.as_slice() else {
        return Err(Failure::Usage(format!("`{text}` is not one volume")));
    };
    let (volume, read_only) = match text.strip_suffix(":ro") {
        Some(volume) => (volume, true),
        None => (*text, false),
    };
    Ok(DiskSpec {
        volume: reference(volume)?,
        read_only,
        limits,
        bus,
        queues,
        on_error,
    })
}

/// `lab` or `lab,02:00:00:00:00:01`, `model=e1000e`, `queues=4`, and limits.
pub(super) fn nic(text: &str) -> Result<NicSpec, Failure> {
    let mut words = text.split(',').collect();
    let model = take(&mut words, "model=")?;
    let queues = take(&mut words, "queues=")?;
    let (limits, words) = limits::of_nic(words.into_iter())?;
    let (network, mac) = match words.as_slice() {
        [network] => (network, None),
        [network, mac] => (network, Some((*mac).to_owned())),
        _ => return Err(Failure::Usage(format!("`{text}` is not one network"))),
    };
    Ok(NicSpec {
        network: reference(network)?,
        mac,
        limits,
        model,
        queues,
    })
}

/// Takes the word that begins so off the list; what follows is a number, or a word of the API.
fn take<T: DeserializeOwned>(words: &mut Vec<&str>, name: &str) -> Result<Option<T>, Failure> {
    let said: Vec<_> = words
        .extract_if(.., |word| word.starts_with(name))
        .collect();
    match said.as_slice() {
        [] => Ok(None),
        [word] => {
            let text = &word[name.len()..];
            let value = text.parse::<u64>().map_or(Value::from(text), Value::from);
            serde_json::from_value(value)
                .map_err(|error| Failure::Usage(format!("`{word}`: {error}")))
        }
        _ => Err(Failure::Usage(format!("`{name}` is said twice"))),
    }
}

pub(super) fn show_disk(disk: &Disk) -> String {
    let unusual = unusual([
        disk.read_only.then(|| "read-only".to_owned()),
        (!disk.bus.is_virtio()).then(|| word(&disk.bus)),
        disk.queues.map(|count| format!("{count} queues")),
        (!disk.on_error.is_report()).then(|| format!("{} on errors", word(&disk.on_error))),
    ]);
    let limits = limits::show("", &disk.limits);
    format!("disk      {}{unusual}{limits}", disk.volume)
}

pub(super) fn show_nic(nic: &Nic) -> String {
    let unusual = unusual([
        (!nic.model.is_virtio()).then(|| word(&nic.model)),
        nic.queues.map(|count| format!("{count} queues")),
    ]);
    let Nic { mac, network, .. } = nic;
    let address = nic.address.as_deref().unwrap_or("no address yet");
    let receive = limits::show("receive.", &nic.limits.receive);
    let transmit = limits::show("transmit.", &nic.limits.transmit);
    format!("nic       {mac}{unusual} on {network}, {address}{receive}{transmit}")
}

fn unusual(notes: impl IntoIterator<Item = Option<String>>) -> String {
    notes
        .into_iter()
        .flatten()
        .map(|note| format!(" ({note})"))
        .collect()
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
        let patient = disk("data,queues=4,on_error=pause").unwrap();
        assert_eq!(
            (patient.queues, patient.on_error),
            (Some(4), OnDiskError::Pause)
        );
        for bad in ["lab,queues=many", "lab,queues=256", "lab,queues=2,queues=3"] {
            assert_eq!(nic(bad).unwrap_err().status(), 2, "{bad}");
        }
        assert_eq!(disk("Data").unwrap_err().status(), 2);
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
