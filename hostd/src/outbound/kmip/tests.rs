//! Tests the client against PyKMIP, and the decoder against damaged responses.

use hostd_fake::PyKmip;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

const KEY: [u8; 32] = *b"0123456789abcdefghijklmnopqrstuv";

#[tokio::test]
async fn pykmip_keeps_a_key_and_each_failure_names_its_cause() {
    let Some(mut server) = PyKmip::launch() else {
        return;
    };
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let config = KmipConfig {
        addresses: &[
            closed.local_addr().unwrap().to_string(),
            server.address.clone(),
        ],
        ca_certificate: &server.ca_certificate,
        client_certificate: &server.client_certificate,
        client_key: &server.client_key,
    };
    let client = KmipClient::new(&config).unwrap();
    let id = client.register("cluster key", &KEY).await.unwrap();
    // The server refuses to activate an active key.
    let mut connection = client.servers[1].connect(&client.tls).await.unwrap();
    connection.activate(&id).await.unwrap();
    assert_eq!(*connection.get(&id).await.unwrap(), KEY);
    drop(connection);

    let error = client.get("404").await.unwrap_err();
    assert!(!error.is_unreachable());
    assert!(error.to_string().contains("key not found"), "{error}");

    let (certificate, key) = self_signed();
    let other_ca = KmipConfig {
        ca_certificate: &certificate,
        ..config
    };
    let other_client = KmipConfig {
        client_certificate: &certificate,
        client_key: &key,
        ..config
    };
    for config in [other_ca, other_client] {
        let client = KmipClient::new(&config).unwrap();
        let error = client.get(&id).await.unwrap_err();
        assert!(
            matches!(error.attempts[1].1, ServerError::Tls(_)),
            "{error}"
        );
    }

    server.stop();
    assert!(client.get(&id).await.unwrap_err().is_unreachable());
    server.start();
    assert_eq!(*client.get(&id).await.unwrap(), KEY);
}

#[tokio::test(start_paused = true)]
async fn a_silent_server_times_out() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (certificate, key) = self_signed();
    let client = KmipClient::new(&KmipConfig {
        addresses: &[silent.local_addr().unwrap().to_string()],
        ca_certificate: &certificate,
        client_certificate: &certificate,
        client_key: &key,
    });
    let error = client.unwrap().get("1").await.unwrap_err();
    assert!(matches!(error.attempts[..], [(_, ServerError::Timeout(_))]));
}

#[test]
fn invalid_credentials_are_named() {
    let ((pem, key), (_, other_key)) = (self_signed(), self_signed());
    for (ca_certificate, client_certificate, client_key, expected) in [
        (&key, &pem, &key, "CA certificate is not"),
        (&pem, &key, &key, "client certificate is not"),
        (&pem, &pem, &pem, "client key is not"),
        (&pem, &pem, &other_key, "does not match"),
    ] {
        let client = KmipClient::new(&KmipConfig {
            addresses: &["kms.example".to_owned()],
            ca_certificate,
            client_certificate,
            client_key,
        });
        let error = client.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_address_has_an_optional_port() {
    for (address, host, port) in [
        ("kms.example", "kms.example", 5696),
        ("192.0.2.1:1", "192.0.2.1", 1),
        ("2001:db8::1", "2001:db8::1", 5696),
        ("[2001:db8::1]", "2001:db8::1", 5696),
        ("[2001:db8::1]:2", "2001:db8::1", 2),
    ] {
        let server = Server::parse(address).unwrap();
        assert_eq!((&*server.name.to_str(), server.port), (host, port));
    }
    for address in ["", "kms:", "kms:0", "kms:65536", "tls://kms:1", "a b"] {
        assert!(Server::parse(address).is_none(), "{address}");
    }
}

#[tokio::test]
async fn oversized_responses_and_other_protocols_are_rejected() {
    let huge = read_response(&b"\x42\x00\x7b\x01\xff\xff\xff\xf8"[..]).await;
    assert!(matches!(huge, Err(ServerError::TooLarge)));
    let http = read_response(&b"HTTP/1.1 400 Bad Request"[..]).await;
    assert!(matches!(http, Err(ServerError::Malformed(_))));
}

#[test]
fn a_refusal_is_short_escaped_and_cannot_quote_a_registered_key() {
    let response = Tag::BatchItem.structure(&[
        Tag::ResultStatus.enumeration(1),
        Tag::ResultReason.enumeration(7),
        Tag::ResultMessage.text(&"quoted\n".repeat(1000)),
    ]);
    let [register, get] = [Operation::Register, Operation::Get]
        .map(|it| messages::payload(it, &response).err().unwrap().to_string());
    assert_eq!(register, "Register was refused: invalid field");
    assert!(get.contains(r"quoted\nquoted") && get.len() < 400, "{get}");
}

proptest! {
    #[test]
    fn decoding_skips_other_fields_and_survives_damage(
        key: [u8; 32],
        name in ".{0,20}",
        cut: Index,
        damage in prop::collection::vec(any::<(Index, u8)>(), 1..8),
    ) {
        let decode = |bytes: &[u8]| messages::key(messages::payload(Operation::Get, bytes)?);
        let mut response = Tag::BatchItem.structure(&[
            Tag::ResultMessage.text(&name),
            Tag::ResultStatus.enumeration(0),
            Tag::ResponsePayload.structure(&messages::register_payload(&name, &key)),
        ]);
        prop_assert_eq!(*decode(&response).unwrap(), key);
        prop_assert!(decode(&response[..cut.index(response.len())]).is_err());
        for (position, byte) in damage {
            *position.get_mut(&mut response) = byte;
            if let Ok(decoded) = decode(&response) {
                prop_assert!(response.windows(32).any(|it| it == *decoded));
            }
        }
    }
}

fn self_signed() -> (String, String) {
    let pair = rcgen::generate_simple_self_signed(["other.example".to_owned()]).unwrap();
    (pair.cert.pem(), pair.signing_key.serialize_pem())
}
