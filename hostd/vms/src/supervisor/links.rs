//! Brings the NICs of a running VM to the link states of its record.

use std::path::Path;

use vmm::control::{Answer, Operation, RefusalCode};

use super::PLUG_WITHIN;
use crate::control::{ControlError, ask_with};
use crate::plan::PlannedNic;

/// Gives a NIC its planned limits and link state. Idempotent.
pub(super) async fn update_nic(control: &Path, nic: &PlannedNic) -> Result<Answer, ControlError> {
    let config = nic.config(&[], &[]);
    let link = Operation::SetLink {
        nic: config.id.clone(),
        connected: !nic.disconnected,
    };
    let limit = Operation::LimitNic {
        nic: config.id,
        receive: config.receive_limits,
        transmit: config.transmit_limits,
    };
    ask_with(control, limit, &[], PLUG_WITHIN).await?;
    match ask_with(control, link, &[], PLUG_WITHIN).await {
        // A process that does not know the request has all its NICs connected.
        Err(ControlError::Refused(refusal))
            if refusal.code == RefusalCode::Malformed && !nic.disconnected =>
        {
            Ok(Answer::Done)
        }
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use api::FaultCode;
    use api::ids::NetworkId;
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    use super::*;
    use crate::plan::planned_nic;
    use crate::refusals::outdated;

    const ID: &str = "02-00-00-00-00-01";

    fn nic(disconnected: bool) -> PlannedNic {
        let (network, mac) = (NetworkId::mint(), "02:00:00:00:00:01");
        let record = json!({"network": network, "mac": mac, "disconnected": disconnected});
        planned_nic(&serde_json::from_value(record).unwrap()).unwrap()
    }

    /// Updates a NIC of a simulated process. Returns the outcome and the requests.
    async fn update(nic: &PlannedNic, is_old: bool) -> (Result<Answer, ControlError>, Vec<Value>) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let mut requests = Vec::new();
        let process = async {
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut line = String::new();
                stream.read_line(&mut line).await.unwrap();
                let request: Value = serde_json::from_str(&line).unwrap();
                let reply = match is_old && request["op"].get("limit_nic").is_none() {
                    true => json!({"id": 0, "error": {"code": "malformed", "message": "unknown"}}),
                    false => json!({"id": request["id"], "result": {"kind": "done"}}),
                };
                requests.push(request["op"].clone());
                let reply = format!("{reply}\n");
                stream.write_all(reply.as_bytes()).await.unwrap();
            }
        };
        let outcome = tokio::select! {
            outcome = update_nic(&path, nic) => outcome,
            never = process => never,
        };
        (outcome, requests)
    }

    #[tokio::test]
    async fn an_update_sets_the_limits_and_the_link_state_of_the_record() {
        for disconnected in [false, true] {
            let (outcome, requests) = update(&nic(disconnected), false).await;
            outcome.unwrap();
            assert_eq!(requests[0]["limit_nic"]["nic"], ID);
            let link = json!({"set_link": {"nic": ID, "connected": !disconnected}});
            assert_eq!(requests[1..], [link]);
        }
    }

    #[tokio::test]
    async fn an_older_process_takes_limits_but_fails_to_disconnect() {
        update(&nic(false), true).await.0.unwrap();
        let Err(ControlError::Refused(refusal)) = update(&nic(true), true).await.0 else {
            panic!("the disconnect was not refused");
        };
        assert_eq!(outdated(&refusal).unwrap().code, FaultCode::VmmOutdated);
    }
}
