//! Replaces IDs with names. An audit record names its objects as the request did.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use api::ids::TaskId;
use api::users::AuditRecord;
use hostd_state::State;
use uuid::Uuid;

/// The length of a hyphenated UUID.
const ID_LEN: usize = 36;

pub(super) struct Names<'s> {
    state: &'s State,
    /// The last names in the audit log, for deleted objects. Built on first use.
    former: OnceCell<BTreeMap<Uuid, &'s str>>,
}

impl<'s> Names<'s> {
    pub(super) fn new(state: &'s State) -> Self {
        Self {
            state,
            former: OnceCell::new(),
        }
    }

    /// The record's `object` with names. What has no name, such as a join token, keeps its ID.
    pub(super) fn object_of(&self, record: &AuditRecord) -> String {
        let subject = record.subject.as_ref();
        // What follows a VM can be a guest's path or command, which must stay as it was.
        if let Some(vm) = subject.filter(|it| it.kind == "vm") {
            return record.object.replacen(&vm.id.to_string(), &vm.name, 1);
        }
        replace_ids(&record.object, |id| {
            match subject.filter(|it| it.id == id) {
                Some(subject) => Some(subject.name.clone()),
                None => self.name_of(id),
            }
        })
    }

    fn name_of(&self, id: Uuid) -> Option<String> {
        if let Some(subject) = self.state.subject(id) {
            return Some(subject.name);
        }
        if let Some(task) = self.state.task(TaskId(id)) {
            return task.title.clone().or_else(|| Some(task.kind.title()));
        }
        let former = self.former.get_or_init(|| {
            let subjects = self.state.audit().filter_map(|it| it.subject.as_ref());
            subjects.map(|it| (it.id, it.name.as_str())).collect()
        });
        former.get(&id).map(|name| (*name).to_owned())
    }
}

fn replace_ids(text: &str, name_of: impl Fn(Uuid) -> Option<String>) -> String {
    let is_separator = |c: char| !c.is_alphanumeric() && c != '-';
    let mut named = String::with_capacity(text.len());
    for piece in text.split_inclusive(is_separator) {
        let word = piece.trim_end_matches(is_separator);
        let id = Uuid::try_parse(word).ok().filter(|_| word.len() == ID_LEN);
        named.push_str(id.and_then(&name_of).as_deref().unwrap_or(word));
        named.push_str(&piece[word.len()..]);
    }
    named
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_ids_with_a_name_are_replaced() {
        let (known, unknown) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let text = format!("Café/{known} to {known}, {unknown} x-{known}");
        assert_eq!(
            replace_ids(&text, |id| (id == known).then(|| "web".to_owned())),
            format!("Café/web to web, {unknown} x-{known}")
        );
    }
}
