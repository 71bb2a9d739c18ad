//! The secrets of keyrings. The SDK never shows them, so they are derived here as `client/src/e2e/keyrings/keyring.rs` does.

use prost::Message;
use rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
use unibus_client::Client;
use unibus_proto::v1::{Keyring, ListKeyringsRequest, RoomRef, room_ref};

const SALT: &[u8] = b"unibus/keyring/v1";

/// HKDF-SHA256, which this cipher suite uses.
fn derive(input: &[u8], info: &[&[u8]]) -> [u8; 32] {
    let hkdf = TLS13_AES_128_GCM_SHA256.tls13().expect("it is a suite of TLS 1.3").hkdf_provider;
    let mut output = [0; 32];
    hkdf.extract_from_secret(Some(SALT), input).expand_slice(info, &mut output).expect("HKDF gives 32 bytes");
    output
}

/// The secret and the keys of each keyring in a room where only `writer` publishes, with their names. Fails if a
/// secret does not match its keyring's check, since a search for it would prove nothing.
pub(super) async fn secrets(writer: &Client, subject: &str) -> Result<Vec<(String, Vec<u8>)>, String> {
    let room = Some(RoomRef { room: Some(room_ref::Room::Subject(subject.into())) });
    let stored = writer.keyrings(ListKeyringsRequest { room, ..ListKeyringsRequest::default() }).await;
    let mut secrets = Vec::new();
    for stored in stored.map_err(|error| format!("list the keyrings of {subject}: {error}"))? {
        let keyring: Keyring = stored.keyring.unwrap_or_default().decode_unverified().map_err(|it| format!("{it}"))?;
        let terms = keyring.terms.unwrap_or_default();
        // The secret of the naming keyring is random. It travels in the same wraps as the others.
        if terms.is_for_names {
            continue;
        }
        let info = [&writer.cluster_id().0[..], &terms.encode_to_vec()];
        let secret = derive(writer.identity().device_key.as_bytes(), &info);
        if keyring.check != derive(&secret, &[b"check"])[..] {
            return Err(format!("a keyring of {subject} has another secret than the canary derives"));
        }
        secrets.push(("the secret of a keyring".into(), secret.to_vec()));
        secrets.push(("the sealing key of a keyring".into(), derive(&secret, &[b"seal"]).to_vec()));
        secrets.push(("the entry key of a keyring".into(), derive(&secret, &[b"state"]).to_vec()));
    }
    if secrets.is_empty() {
        return Err(format!("{subject} has no keyring"));
    }
    Ok(secrets)
}
