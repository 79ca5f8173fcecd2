//! What was acknowledged was carried out exactly once, at the revision and with the answer that were told; what was refused
//! undecided never was; and of the rest nothing was carried out twice.

use std::collections::BTreeMap;

use hostd_state::State;
use hostd_state::apply::snapshot;
use serde_json::Value;

use super::clients::{CLIENT, Model};
use super::past::{Answer, Asked};

/// The attempts in the order in which they were carried out, by revision.
pub(super) fn carried_out(state: &State) -> Vec<(u64, usize)> {
    let bytes = snapshot::encode(state).unwrap();
    let json = bytes.splitn(2, |byte| *byte == b'\n').nth(1).unwrap();
    let json: Value = serde_json::from_slice(json).unwrap();
    let number = |(revision, record): (&String, &Value)| {
        let id: uuid::Uuid = record["id"].as_str()?.parse().ok()?;
        Some((revision.parse().ok()?, id.as_u128() as usize))
    };
    let trail = json["audit"].as_object().expect("an audit trail");
    // What the hosts did by themselves is there, too.
    let asked = trail.iter().filter(|(_, record)| record["who"] == CLIENT);
    let mut trail: Vec<_> = asked.map(|entry| number(entry).unwrap()).collect();
    trail.sort_unstable();
    trail
}

pub(super) fn check(asked: &[Asked], trail: &[(u64, usize)]) -> Result<(), String> {
    let mut places: BTreeMap<usize, Vec<u64>> = BTreeMap::new();
    let mut outcomes = BTreeMap::new();
    let mut model = Model::default();
    for (revision, number) in trail {
        let attempt = &asked[*number];
        places.entry(*number).or_default().push(*revision);
        outcomes.insert(*revision, model.apply(&attempt.what, attempt.first));
    }
    for (number, attempt) in asked.iter().enumerate() {
        let places = places.get(&number).map_or(&[][..], Vec::as_slice);
        let right = match attempt.answer.as_ref().map(|(_, answer)| answer) {
            Some(Answer::Judged(revision, outcome)) => {
                places == [*revision] && outcomes.get(revision) == Some(outcome)
            }
            Some(Answer::Undecided | Answer::Read(..)) => places.is_empty(),
            Some(Answer::Unknown) | None => places.len() <= 1,
        };
        if !right {
            let outcomes: Vec<_> = places.iter().map(|at| &outcomes[at]).collect();
            return Err(format!(
                "#{number} was carried out at revisions {places:?} with {outcomes:?}: {attempt:?}"
            ));
        }
    }
    Ok(())
}
