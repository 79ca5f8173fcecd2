//! The single-use code that an administrator copies from one site to the other.

use std::io;
use std::time::Duration;

use api::client::Fingerprint;
use api::sites::SITE_ADDRESSES_MAX;
use api::users::Secret;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hostd_state::records::sites::SiteAccess;
use hyper::Method;
use serde::{Deserialize, Serialize};

use super::client::{Call, SiteClient};
use super::{Backups, PAIR_PATH, PAIRING_BYTES_MAX};
use crate::outbound::download::Policy;

const PREFIX: &str = "lqxsite1-";
/// A DNS name and a port.
const WORD_LEN_MAX: usize = 260;
const PAIR_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PairingCode {
    pub(crate) addresses: Vec<String>,
    pub(crate) fingerprint: String,
    pub(crate) secret: Secret,
}

impl PairingCode {
    pub(crate) fn encode(&self) -> Secret {
        let json = serde_json::to_vec(self).expect("strings are serializable");
        Secret(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(json)))
    }

    /// Ignores white space, which copying a wrapped line can add.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text: String = text.split_whitespace().collect();
        let encoded = (text.strip_prefix(PREFIX)).filter(|it| it.len() <= PAIRING_BYTES_MAX)?;
        let mut code: Self = api::json::from_slice(&URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()?;
        code.fingerprint = code.fingerprint.parse::<Fingerprint>().ok()?.to_string();
        let is_valid = (1..=SITE_ADDRESSES_MAX).contains(&code.addresses.len())
            && code.addresses.iter().all(|it| is_word(it))
            && is_word(&code.secret.0);
        is_valid.then_some(code)
    }
}

impl Backups {
    /// Exchanges credentials with the site that created the code.
    pub(crate) async fn redeem(
        &self,
        code: PairingCode,
        own: &SiteAccess,
    ) -> io::Result<SiteAccess> {
        let call = Call {
            method: Method::POST,
            path: PAIR_PATH,
            if_none_match: None,
            body: serde_json::to_vec(own)?.into(),
            reply_bytes_max: PAIRING_BYTES_MAX,
            timeout: PAIR_TIMEOUT,
            policy: self.cluster.read(|state| Policy::of(state, self.loopback)),
        };
        let mut client = SiteClient::new(&code.addresses, &code.fingerprint, &code.secret);
        let response = client.send(&call).await?;
        // The parser's message could quote a secret.
        let peer: SiteAccess = api::json::from_slice(response.body())
            .map_err(|_| io::Error::other("its response is invalid"))?;
        Ok(SiteAccess {
            addresses: code.addresses,
            fingerprint: code.fingerprint,
            ..peer
        })
    }
}

fn is_word(text: &str) -> bool {
    (1..=WORD_LEN_MAX).contains(&text.len()) && text.bytes().all(|it| it.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_code_survives_line_breaks_and_a_changed_code_stays_plain_text() {
        let code = PairingCode {
            addresses: vec!["site.invalid:443".to_owned()],
            fingerprint: "0f".repeat(32),
            secret: Secret("secret".to_owned()),
        };
        let text = code.encode().0;
        for at in 0..text.len() {
            let (head, tail) = text.split_at(at);
            assert_eq!(
                PairingCode::parse(&format!("{head}\n{tail}")).unwrap(),
                code
            );
            assert_eq!(PairingCode::parse(head), None);
            for other in ['A', 'c', 'g', '_', 'é'] {
                if let Some(changed) = PairingCode::parse(&format!("{head}{other}{}", &tail[1..])) {
                    assert!(is_word(&changed.addresses[0]) && is_word(&changed.secret.0));
                }
            }
        }
    }
}
