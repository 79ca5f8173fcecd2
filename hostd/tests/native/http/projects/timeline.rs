//! Members see the history of their own projects, and no more than that.

use api::client::Client;
use api::history::TimelineQuery;
use api::units::Millis;

use super::{cluster, in_project, member, vm};

async fn lines(client: &Client, query: &TimelineQuery) -> Vec<String> {
    let entries = client.timeline_list(query).await.unwrap().items;
    let line = |entry: api::history::TimelineEntry| {
        let name = entry.subject.map(|it| it.name).unwrap_or_default();
        format!(
            "{} {name} by {}",
            entry.title,
            entry.user.unwrap_or_default()
        )
    };
    entries.into_iter().map(line).collect()
}

#[tokio::test]
async fn a_member_sees_who_deleted_a_vm_of_the_project_and_nothing_else() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "everything", "project:ours").await;
    vm(&in_project(&admin, "theirs"), "secret").await;
    let own = vm(&ann, "fin-app").await.id;
    admin.vm_delete(own).await.unwrap();

    let all = TimelineQuery::default();
    assert_eq!(
        lines(&ann, &all).await,
        [
            "Moved to the trash fin-app by admin",
            "Delete VM fin-app by admin",
            "Create VM fin-app by ann"
        ]
    );
    let everything = lines(&admin, &all).await;
    assert!(everything.contains(&"Create VM secret by admin".to_owned()));
    assert!(everything.contains(&"Create user ann by admin".to_owned()));
    let theirs = lines(&in_project(&admin, "theirs"), &all).await;
    assert_eq!(theirs, ["Create VM secret by admin"]);
    let future = TimelineQuery {
        since: Some(Millis(Millis::now().0 + 60_000)),
        ..all
    };
    assert!(lines(&admin, &future).await.is_empty());
}
