//! The cluster CA, additional DNS names and the site certificate.

use api::certificates::{Certificate, CertificateNamesSet, SiteCertificateSet};
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::transitions::settings::WebSetting;
use hostd_sys::tasks::spawn_blocking;
use rustls::pki_types::DnsName;

use crate::http::call::{Call, Reply};
use crate::http::error::internal;
use crate::http::tls::chain::{self, ChainError};
use crate::http::tls::files::FileError;
use crate::http::tls::site::Site;

const NAMES_MAX: usize = 64;

pub(super) async fn certificate_get(call: Call) -> Result<Reply, ApiError> {
    let (settings, revision) = call.look(|state| state.web().clone())?;
    let site = settings
        .site_certificate
        .as_ref()
        .map(Site::parse)
        .transpose();
    let site = site.map_err(|error| internal("could not read the site certificate", &error))?;
    let certificate = Certificate {
        dns_names: settings.dns_names,
        ca_fingerprint: call.services()?.tls.fingerprint().to_string(),
        site: site.map(|site| site.summary),
    };
    Reply::json(&certificate, revision)
}

pub(super) async fn certificate_ca_get(call: Call) -> Result<Reply, ApiError> {
    Ok(Reply::Text {
        content_type: "application/x-pem-file",
        body: call.services()?.tls.authority_pem().certificate,
    })
}

pub(super) async fn certificate_names_set(call: Call) -> Result<Reply, ApiError> {
    let CertificateNamesSet { mut dns_names } = call.body()?;
    let invalid = |message| {
        ApiError::new(
            ErrorCode::Invalid,
            message,
            "use names such as `lqx.example.com` or `*.example.com`",
        )
    };
    if dns_names.len() > NAMES_MAX {
        return Err(invalid(format!(
            "at most {NAMES_MAX} DNS names are allowed"
        )));
    }
    for name in &mut dns_names {
        name.make_ascii_lowercase();
        if name.ends_with('.')
            || DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_err()
        {
            return Err(invalid(format!("`{name:.253}` is not a valid DNS name")));
        }
    }
    dns_names.sort();
    dns_names.dedup();
    change(call, WebSetting::DnsNames(dns_names)).await
}

pub(super) async fn certificate_site_set(call: Call) -> Result<Reply, ApiError> {
    let upload: SiteCertificateSet = call.body()?;
    let hint = "upload a current server certificate, its intermediates and its key";
    let invalid = |message: &str| ApiError::new(ErrorCode::Invalid, message, hint);
    let pem = spawn_blocking(move || chain::assemble(&upload)).await;
    let pem = pem.map_err(|error| internal("could not read the certificate", &error))?;
    let pem = pem.map_err(|error| match error {
        ChainError::File(FileError::NoPassword | FileError::WrongPassword) => {
            let hint =
                "enter the file's password; `lqx certificate upload` asks for it with --password";
            ApiError::new(ErrorCode::Invalid, error.to_string(), hint)
        }
        _ => invalid(&error.to_string()),
    })?;
    Site::parse(&pem).map_err(|error| invalid(&error.to_string()))?;
    change(call, WebSetting::SiteCertificate(Some(pem))).await
}

pub(super) async fn certificate_site_delete(call: Call) -> Result<Reply, ApiError> {
    change(call, WebSetting::SiteCertificate(None)).await
}

async fn change(call: Call, setting: WebSetting) -> Result<Reply, ApiError> {
    call.propose("certificate", Command::WebSet { setting })
        .await?;
    certificate_get(call).await
}
