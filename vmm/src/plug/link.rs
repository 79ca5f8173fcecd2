//! Connects and disconnects the NICs of a running VM.

use super::{Trouble, Worker};

impl Worker {
    pub(super) fn set_link(&mut self, id: &str, connected: bool) -> Result<(), Trouble> {
        let queues = self.factory.nics.queues(id);
        let (Some(nic), Some(queue)) = (self.inventory.nic(id), queues.first()) else {
            return Err(Trouble::NotFound);
        };
        let link = queue.link();
        match (link.is_down(), connected) {
            (true, true) => link.connect(&queues, nic.mac),
            (false, false) => link.disconnect(),
            (true, false) | (false, true) => return Ok(()),
        }
        self.root.each(|_, function| function.follow_link());
        self.inventory.set_disconnected(id, !connected);
        Ok(())
    }
}
