//! One-time codes at sign-in and on the console.

use api::ErrorCode::{self, Forbidden, Invalid, RateLimited, TotpRequired, Unauthenticated};
use api::client::Client;
use api::sign_in::{SignIn, TotpConfirm, TotpDisable, TotpEnroll};
use api::units::Millis;
use api::users::Secret;
use hostd::auth::offline_reset;
use serde_json::json;
use totp_rs::Totp;

use super::lab::{Lab, PASSWORD, Wish, is_root};
use super::raw::Raw;

fn secret(text: &str) -> Secret {
    Secret(text.to_owned())
}

fn credentials(code: Option<&Secret>) -> SignIn {
    SignIn {
        name: "admin".parse().unwrap(),
        password: secret(PASSWORD),
        provider: None,
        code: code.cloned(),
    }
}

/// Turns on TOTP. Returns the used code, the next code and the recovery codes.
async fn enroll(client: &Client) -> (Secret, Secret, Vec<Secret>) {
    let password = secret(PASSWORD);
    let key = client.totp_enroll(&TotpEnroll { password }).await.unwrap();
    let (app, now) = (Totp::from_url(&key.url.0).unwrap(), Millis::now().0 / 1000);
    let [used, next] = [now, now + 30].map(|at| Secret(app.generate(at).to_string()));
    let wrong = TotpConfirm { code: secret("x") };
    let refused = client.totp_confirm(&wrong).await.unwrap_err();
    assert_eq!(refused.code(), Some(Invalid));
    assert!(!client.user_current().await.unwrap().totp);
    let confirm = TotpConfirm { code: used.clone() };
    let recovery = client.totp_confirm(&confirm).await.unwrap();
    (used, next, recovery.codes)
}

async fn sign_in(lab: &Lab, code: Option<&Secret>) -> Result<(), ErrorCode> {
    let result = lab.stranger().sign_in(&credentials(code)).await;
    result.map(drop).map_err(|error| error.code().unwrap())
}

async fn unlock(lab: &Lab, code: Option<&Secret>) -> Result<(), ErrorCode> {
    let result = lab.console().console_sign_in(&credentials(code)).await;
    result.map_err(|error| error.code().unwrap())
}

#[tokio::test]
async fn a_sign_in_needs_an_unused_code() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let other_session = lab.sign_in("admin").await;
    let (used, next, recovery) = enroll(&admin).await;
    assert!(other_session.user_current().await.is_err());
    assert_eq!(sign_in(&lab, None).await, Err(TotpRequired));
    assert_eq!(sign_in(&lab, Some(&used)).await, Err(Unauthenticated));
    for code in [&next, &recovery[0]] {
        let (a, b) = tokio::join!(sign_in(&lab, Some(code)), sign_in(&lab, Some(code)));
        assert!([a, b].contains(&Ok(())) && [a, b].contains(&Err(Unauthenticated)));
    }

    let recovery_request = json!({"give_up": [], "admin": credentials(None)}).to_string();
    let answer = Raw::stranger(&lab)
        .send("POST", "/api/v1/system/recovery", Some(&recovery_request))
        .await;
    answer.is_refusal(TotpRequired, "a cluster recovery");

    let disable = |code: &Secret| TotpDisable {
        password: secret(PASSWORD),
        code: code.clone(),
    };
    let refused = admin.totp_disable(&disable(&recovery[0])).await;
    assert_eq!(refused.unwrap_err().code(), Some(Forbidden));
    admin.totp_disable(&disable(&recovery[1])).await.unwrap();
    assert_eq!(sign_in(&lab, None).await, Ok(()));
}

#[tokio::test]
async fn the_correct_password_does_not_allow_more_guesses() {
    let lab = Lab::wish(Wish {
        attempts_max: 2,
        ..Wish::default()
    })
    .await;
    let admin = lab.admin().await;
    let (used, next, _) = enroll(&admin).await;
    for expected in [Unauthenticated, Unauthenticated, RateLimited] {
        assert_eq!(sign_in(&lab, Some(&used)).await, Err(expected));
    }
    assert_eq!(sign_in(&lab, Some(&next)).await, Err(RateLimited));
    if is_root() {
        assert_eq!(unlock(&lab, Some(&next)).await, Ok(()));
        assert_eq!(unlock(&lab, Some(&next)).await, Err(Unauthenticated));
    }
    admin.user_totp_reset("admin").await.unwrap();
    assert_eq!(sign_in(&lab, None).await, Ok(()));
}

#[tokio::test]
async fn the_console_accepts_a_code_once_when_nothing_can_be_committed() {
    if !is_root() {
        return;
    }
    let lab = Lab::new().await;
    let (_, next, _) = enroll(&lab.admin().await).await;
    lab.context.cluster().unwrap().clone().shutdown().await;
    assert_eq!(unlock(&lab, None).await, Err(TotpRequired));
    assert_eq!(unlock(&lab, Some(&next)).await, Ok(()));
    assert_eq!(unlock(&lab, Some(&next)).await, Err(Unauthenticated));
}

#[tokio::test]
async fn the_offline_password_reset_removes_the_second_factor() {
    if !is_root() {
        return;
    }
    let lab = Lab::new().await;
    enroll(&lab.admin().await).await;
    let file = lab.dir.path().join(offline_reset::FILE);
    std::fs::write(file, format!("admin\n{PASSWORD}\n")).unwrap();
    offline_reset::apply(lab.dir.path().into(), lab.console()).await;
    assert_eq!(sign_in(&lab, None).await, Ok(()));
}
