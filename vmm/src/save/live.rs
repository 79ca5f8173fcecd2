//! The machine's layout and device state as live migration sends them, separately from memory.

use serde::{Deserialize, Serialize};

use super::{Document, Outline, Parts, Plugged, RestoreError, Saved};
use crate::config::VmmConfig;
use crate::machine::{MachinePlan, PlanError};
use crate::migration::MigrationError;

/// Far deeper than any device state, and shallow enough for the stack.
const DEPTH_MAX: usize = 64;

/// How the source machine is built.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layout(Outline);

impl Layout {
    /// Plans a machine with the source's boot-time size and hot-plugged devices.
    pub fn plan(&self, mut config: VmmConfig) -> Result<MachinePlan, PlanError> {
        if let Some(growth) = self.0.growth {
            growth.undo(&mut config);
        }
        self.0.shape.place_devices(&mut config);
        MachinePlan::going_on(config, &self.0.plugged)
    }

    /// Describes how the source differs from a built machine, if it does.
    pub fn difference(&self, parts: &Parts) -> Option<String> {
        self.0.shape.difference(&parts.shape)
    }
}

/// The state of all vCPUs and devices. MessagePack copies KVM's structures as they are, where JSON
/// would spend the pause on a number for each byte.
pub struct Captured(Box<Document>);

impl Captured {
    pub fn parse(bytes: &[u8]) -> Result<Self, MigrationError> {
        let mut decoder = rmp_serde::Deserializer::from_read_ref(bytes);
        decoder.set_max_depth(DEPTH_MAX);
        Ok(Self(Deserialize::deserialize(&mut decoder)?))
    }
}

impl Parts {
    pub(crate) fn layout(&self, vcpus: usize, plugged: Plugged) -> Layout {
        Layout(self.outline(vcpus, plugged))
    }

    /// Stops all devices of a paused machine and encodes its state.
    pub(crate) fn capture(&self, vcpus: usize) -> Result<Vec<u8>, MigrationError> {
        let document = self.describe_live(vcpus, None, "migrated")?;
        Ok(rmp_serde::to_vec_named(&document)?)
    }

    /// Loads the state into a new machine whose memory is complete. Nothing resumes yet.
    pub(crate) fn restore_captured(
        &self,
        layout: Layout,
        state: Captured,
    ) -> Result<(), RestoreError> {
        let saved = Saved {
            outline: layout.0,
            document: state.0,
            images: Vec::new(),
        };
        self.check(&saved)?;
        self.restore(&saved).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deeply_nested_and_oversized_device_state_is_rejected() {
        // {"slots": {1: {"state": …
        let parse = |state: &[u8]| {
            let bytes = [b"\x81\xa5slots\x81\x01\x81\xa5state", state].concat();
            crate::report::chain(&Captured::parse(&bytes).err().unwrap())
        };
        assert!(parse(&[0x91; 100_000]).contains("depth"));
        assert!(parse(b"\xdd\xff\xff\xff\xff").contains("invalid device state"));
    }
}
