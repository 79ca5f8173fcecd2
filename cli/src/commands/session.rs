//! `lqx setup`, `lqx login` and `lqx logout`, and certificate pinning.

use std::time::{Duration, Instant};

use api::ErrorCode;
use api::client::{Client, ClientError, Fingerprint, fetch_fingerprint};
use api::identity::ProviderProtocol;
use api::names::Name;
use api::sign_in::{DevicePoll, SignIn, TerminalSignInStart};
use api::users::{Secret, SessionCreate, SetupRequest, TokenCreated};
use clap::Args;
use serde_json::json;

use crate::config::{Appliance, Config, Profile, check_new_login, fingerprint, has_token_variable};
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::terminal::{self, ONE_TIME_CODE, PASSWORD};

/// The host refuses a device flow after this time.
const DEVICE_FLOW_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(super) struct Server {
    /// Host name or IP address, with an optional :PORT (443 by default)
    pub(super) address: String,
    /// Certificate fingerprint shown on the host's console [default: confirm at a prompt]
    #[arg(
        long,
        value_name = "SHA256",
        env = "LQX_FINGERPRINT",
        hide_env_values = true
    )]
    pub(super) fingerprint: Option<String>,
    /// Name of the saved login, for use with --appliance
    #[arg(long = "as", value_name = "NAME", default_value = "default")]
    pub(super) name: String,
}

#[derive(Debug, Args)]
pub(super) struct Credentials {
    /// User name
    #[arg(long, default_value = "admin")]
    pub(super) user: Name,
    /// Read the password from standard input instead of LQX_PASSWORD or a prompt
    #[arg(long)]
    pub(super) password_stdin: bool,
}

#[derive(Debug, Args)]
pub(super) struct Setup {
    #[command(flatten)]
    to: Server,
    /// One-time setup token shown on the host's console
    #[arg(long, env = "LQX_SETUP_TOKEN", hide_env_values = true)]
    token: String,
    #[command(flatten)]
    who: Credentials,
}

#[derive(Debug, Args)]
pub(super) struct Login {
    #[command(flatten)]
    to: Server,
    #[command(flatten)]
    who: Credentials,
    /// Identity provider to sign in with; LDAP needs --user, and OIDC prints a link to open
    #[arg(long, value_name = "NAME")]
    provider: Option<Name>,
    /// Sign in through the dashboard and paste its code, if the provider blocks the device flow
    #[arg(long, requires = "provider")]
    browser: bool,
}

pub(super) async fn setup(setup: Setup, output: Output) -> Result<(), Failure> {
    check_new_login(&setup.to.address)?;
    let pinned = pin(&setup.to).await?;
    let password = Secret(PASSWORD.read_new(setup.who.password_stdin)?);
    let client = Client::https(&setup.to.address, pinned)?;
    let request = SetupRequest {
        token: Secret(setup.token),
        name: setup.who.user.clone(),
        password: password.clone(),
    };
    client.setup_create(&request).await?;
    let name = setup.who.user;
    let credentials = SessionCreate {
        name: name.clone(),
        password,
    };
    let session = client.session_create(&credentials).await?;
    save(&setup.to, pinned, name.as_str(), session, output)
}

pub(super) async fn login(login: Login, output: Output) -> Result<(), Failure> {
    let Login {
        to,
        who,
        provider,
        browser,
    } = login;
    check_new_login(&to.address)?;
    let pinned = pin(&to).await?;
    let client = Client::https(&to.address, pinned)?;
    if let Some(provider) = &provider
        && protocol_of(&client, provider).await? == ProviderProtocol::Oidc
    {
        let (user, session) = match browser {
            true => code_flow(&client, provider, &to.address).await?,
            false => device_flow(&client, provider).await?,
        };
        return save(&to, pinned, user.as_str(), session, output);
    }
    if browser {
        return Err(Failure::Usage(
            "--browser needs an OIDC provider".to_owned(),
        ));
    }
    let mut request = SignIn {
        name: who.user,
        password: Secret(PASSWORD.read(who.password_stdin)?),
        provider,
        code: None,
    };
    let session = match client.sign_in(&request).await {
        Err(error) if error.code() == Some(ErrorCode::TotpRequired) => {
            request.code = Some(one_time_code(who.password_stdin)?);
            client.sign_in(&request).await?
        }
        result => result?,
    };
    save(&to, pinned, request.name.as_str(), session, output)
}

/// With `from_stdin`, reads the next line of standard input unless LQX_TOTP_CODE is set.
pub(super) fn one_time_code(from_stdin: bool) -> Result<Secret, Failure> {
    let from_stdin = from_stdin && std::env::var_os("LQX_TOTP_CODE").is_none();
    match ONE_TIME_CODE.read(from_stdin)? {
        code if code.is_empty() => Err(Failure::Usage(
            "a one-time code is required; enter it after the password, or set LQX_TOTP_CODE"
                .to_owned(),
        )),
        code => Ok(Secret(code)),
    }
}

async fn protocol_of(client: &Client, name: &Name) -> Result<ProviderProtocol, Failure> {
    let providers = client.sign_in_provider_list().await?;
    let provider = providers.items.iter().find(|it| it.name == *name);
    let provider = provider.ok_or_else(|| Failure::not_found("identity provider", name))?;
    Ok(provider.protocol)
}

async fn code_flow(
    client: &Client,
    provider: &Name,
    address: &str,
) -> Result<(Name, TokenCreated), Failure> {
    let mut request = TerminalSignInStart::default();
    request.origin = match address.parse::<std::net::Ipv6Addr>() {
        Ok(address) => format!("https://[{address}]"),
        Err(_) => format!("https://{address}"),
    };
    let started = client.oidc_terminal_start(provider, &request).await?;
    note(&format!(
        "open {} and paste the code that appears",
        started.url
    ));
    let code = terminal::pasted("Code")?;
    let request = started.with_code(Secret(code.trim().to_owned()));
    let status = client.oidc_terminal_finish(provider, &request).await?;
    let incomplete = || Failure::Ended("the sign-in did not create a session".to_owned());
    status.user.zip(status.session).ok_or_else(incomplete)
}

async fn device_flow(client: &Client, provider: &Name) -> Result<(Name, TokenCreated), Failure> {
    note("if the provider blocks this sign-in, add --browser");
    let started = client.oidc_device_start(provider).await?;
    note(&format!(
        "open {} and confirm the code {}",
        started.verification_url, started.user_code
    ));
    let poll = DevicePoll {
        handle: started.handle,
    };
    let mut interval = Duration::from_secs(started.interval_seconds.clamp(1, 60));
    let deadline = Instant::now() + DEVICE_FLOW_TIMEOUT;
    while Instant::now() + interval < deadline {
        tokio::time::sleep(interval).await;
        let status = client.oidc_device_poll(provider, &poll).await;
        let status = match status.map_err(Failure::from) {
            Ok(status) => status,
            Err(failure) if failure.is_transient() => {
                note(&format!("{failure}; retrying"));
                continue;
            }
            Err(failure) => return Err(failure),
        };
        if let Some(signed_in) = status.user.zip(status.session) {
            return Ok(signed_in);
        }
        if status.slow_down {
            interval += Duration::from_secs(5);
        }
    }
    Err(Failure::Timeout(
        "the sign-in was not confirmed within ten minutes".to_owned(),
    ))
}

/// The certificate to hold the appliance to: as given, as kept from an earlier time, or as confirmed now.
pub(super) async fn pin(to: &Server) -> Result<Fingerprint, Failure> {
    if let Some(text) = &to.fingerprint {
        return fingerprint(text);
    }
    let shown = fetch_fingerprint(&to.address).await?;
    let known = Config::read(&Config::path()?)?;
    if let Some(known) = known
        .appliances
        .get(&to.name)
        .filter(|known| known.address == to.address)
    {
        let pinned = fingerprint(&known.fingerprint)?;
        if pinned == shown {
            return Ok(pinned);
        }
        return Err(ClientError::Fingerprint {
            to: to.address.clone(),
            expected: pinned,
            got: shown,
        }
        .into());
    }
    eprintln!(
        "The certificate of {} has the SHA-256 fingerprint\n  {shown}",
        to.address
    );
    if terminal::confirmed("Does it match the fingerprint on the host's console?")? {
        return Ok(shown);
    }
    Err(Failure::Usage(
        "certificate not confirmed; pass the fingerprint as an option to skip the prompt"
            .to_owned(),
    ))
}

fn save(
    to: &Server,
    pinned: Fingerprint,
    user: &str,
    session: TokenCreated,
    output: Output,
) -> Result<(), Failure> {
    let path = Config::path()?;
    let mut config = Config::read(&path)?;
    let appliance = Appliance {
        address: to.address.clone(),
        fingerprint: pinned.to_string(),
        token: session.secret,
    };
    config.appliances.insert(to.name.clone(), appliance);
    config.current = Some(to.name.clone());
    config.write(&path)?;
    let about = json!({ "appliance": to.name, "address": to.address, "user": user, "expires_at": session.expires_at });
    output.object(&about, format!("logged in to {} as {user}", to.address))
}

/// Rotates the cluster's CA and pins the new fingerprint.
pub(super) async fn rotate_ca(profile: Profile<'_>, output: Output) -> Result<(), Failure> {
    let login = profile.login()?;
    let renewed = login.client()?.authority_renew().await?;
    // Other hosts of the cluster may be signed in to under other names.
    Config::change_logins(|known| {
        if known.fingerprint == login.fingerprint {
            known.fingerprint.clone_from(&renewed.fingerprint);
        }
    })?;
    if has_token_variable() {
        note("set LQX_FINGERPRINT to the new fingerprint");
    }
    let told = format!(
        "certificate authority of {} rotated; other clients must log in with the new fingerprint:\n  {}",
        login.address, renewed.fingerprint
    );
    output.object(&renewed, told)
}

pub(super) async fn logout(profile: Profile<'_>, output: Output) -> Result<(), Failure> {
    let path = Config::path()?;
    let mut config = Config::read(&path)?;
    let (name, known) = profile.saved(&config)?;
    let name = name.to_owned();
    let ended = known.client()?.session_delete().await;
    config.appliances.remove(&name);
    if config.current.as_deref() == Some(&name) {
        config.current = None;
    }
    config.write(&path)?;
    // Forgotten here in any case; that the session lives on over there is worth an exit status.
    ended?;
    output.object(
        &json!({ "appliance": name }),
        format!("logged out of {name}"),
    )
}
