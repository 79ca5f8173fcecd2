//! Cluster keys on a KMIP server. Every fetched key is checked against its ID.

use api::encryption::KeyServer;
use api::units::Millis;
use hostd_state::records::encryption::ClusterKeyRecord;
use hostd_storage::keyring::ClusterKey;

use super::{KeyError, verified};
use crate::outbound::kmip::{KmipClient, KmipConfig, KmipConfigError, KmipError, ServerError};

pub(super) struct Server(KmipClient);

impl Server {
    /// Checks the settings and the client's private key, without connecting.
    pub(super) fn new(settings: &KeyServer, credential: &[u8]) -> Result<Self, KeyError> {
        let client_key = std::str::from_utf8(credential).map_err(|_| KmipConfigError::ClientKey)?;
        Ok(Self(KmipClient::new(&KmipConfig {
            addresses: &settings.addresses,
            ca_certificate: &settings.ca_certificate,
            client_certificate: &settings.client_certificate,
            client_key,
        })?))
    }

    /// Asks for an object that does not exist, which tests the address and both certificates.
    pub(super) async fn check_connection(&self) -> Result<(), KeyError> {
        match self.0.get("limiquantix-connection-test").await {
            Err(error) if !has_answered(&error) => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Stores a key, and returns its ID on the server.
    pub(super) async fn register(&self, key: &ClusterKey) -> Result<String, KeyError> {
        // Some servers require unique names, and an earlier attempt may have left a copy.
        let name = format!("limiquantix-{}-{}", key.id(), Millis::now().0);
        Ok(self.0.register(&name, key.expose()).await?)
    }

    pub(super) async fn get(&self, id: &str, server_id: &str) -> Result<ClusterKey, KeyError> {
        let bytes = self.0.get(server_id).await?;
        verified(id, &bytes[..]).ok_or_else(|| KeyError::Mismatch(id.to_owned()))
    }

    /// The key, if this server has it. The record may come from another server.
    pub(super) async fn find(
        &self,
        record: &ClusterKeyRecord,
    ) -> Result<Option<ClusterKey>, KeyError> {
        let Some(server_id) = &record.server_id else {
            return Ok(None);
        };
        match self.get(&record.id, server_id).await {
            Err(KeyError::Mismatch(_)) => Ok(None),
            Err(KeyError::Server(error)) if has_answered(&error) => Ok(None),
            outcome => outcome.map(Some),
        }
    }
}

/// Keeps only the certificates of the PEM texts. The settings are replicated and shown to viewers,
/// and many servers issue a certificate and its private key as one file.
pub(super) fn without_secrets(mut settings: KeyServer) -> KeyServer {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";
    for pem in [
        &mut settings.ca_certificate,
        &mut settings.client_certificate,
    ] {
        let mut certificates = String::new();
        for (body, _) in pem.split(BEGIN).skip(1).filter_map(|it| it.split_once(END)) {
            certificates += &format!("{BEGIN}{body}{END}\n");
        }
        *pem = certificates;
    }
    settings
}

fn has_answered(error: &KmipError) -> bool {
    let mut errors = error.attempts.iter().map(|(_, error)| error);
    errors.any(|it| matches!(it, ServerError::Refused { .. } | ServerError::NotAes256))
}
