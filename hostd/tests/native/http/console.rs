//! Console sign-in and the recovery of a lost password.

use api::ErrorCode::{self, Forbidden, Invalid, RateLimited, Unauthenticated};
use api::client::Client;
use api::users::{Role, Secret, SessionCreate};
use hostd::auth::offline_reset;

use super::lab::{Lab, PASSWORD, Wish, is_root};

async fn unlock(client: &Client, name: &str, password: &str) -> Result<(), ErrorCode> {
    let request = SessionCreate {
        name: name.parse().unwrap(),
        password: Secret(password.into()),
    };
    let result = client.console_unlock(&request).await;
    result.map_err(|error| error.code().unwrap())
}

#[tokio::test]
async fn only_an_administrator_unlocks_the_console_and_guesses_are_limited() {
    if !is_root() {
        return;
    }
    let lab = Lab::wish(Wish {
        attempts_max: 2,
        ..Wish::default()
    })
    .await;
    let (admin, console) = (lab.admin().await, lab.console());
    lab.user(&admin, "ops", Role::Operator).await;
    assert_eq!(unlock(&admin, "admin", PASSWORD).await, Err(Invalid));
    for (name, password, expected) in [
        ("admin", PASSWORD, Ok(())),
        ("ops", PASSWORD, Err(Forbidden)),
        ("admin", "first guess", Err(Unauthenticated)),
        ("admin", "second guess", Err(Unauthenticated)),
        ("admin", PASSWORD, Err(RateLimited)),
    ] {
        assert_eq!(unlock(&console, name, password).await, expected);
    }
    let mut audit = admin.audit_list(None).await.unwrap().items;
    audit.retain(|record| record.action == "console_unlock");
    let outcomes: Vec<_> = audit.iter().rev().map(|record| &record.outcome).collect();
    assert_eq!(
        outcomes,
        ["ok", "forbidden", "unauthenticated", "unauthenticated"]
    );
}

#[tokio::test]
async fn the_console_unlocks_when_nothing_can_be_committed() {
    if !is_root() {
        return;
    }
    let lab = Lab::new().await;
    lab.admin().await;
    lab.context.cluster().unwrap().clone().shutdown().await;
    assert_eq!(unlock(&lab.console(), "admin", PASSWORD).await, Ok(()));
}

#[tokio::test]
async fn a_valid_reset_file_replaces_the_password_and_every_file_is_deleted() {
    if !is_root() {
        return;
    }
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let file = lab.dir.path().join(offline_reset::FILE);
    for (text, password) in [
        ("admin\n", PASSWORD),
        ("admin\nshort\n", PASSWORD),
        ("nobody\na new password\n", PASSWORD),
        ("admin\r\na new password\r\n", "a new password"),
    ] {
        std::fs::write(&file, text).unwrap();
        offline_reset::apply(lab.dir.path().into(), lab.console()).await;
        assert!(!file.exists());
        assert_eq!(unlock(&lab.console(), "admin", password).await, Ok(()));
    }
    let revoked = admin.user_list().await.unwrap_err();
    assert_eq!(revoked.code(), Some(Unauthenticated));
}
