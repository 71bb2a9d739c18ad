//! Invitation tokens, with which people and programs become users.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use unibus_proto::id::{ClusterId, Handle};

/// An invitation token. It is a secret: until the invitation is used, its holder can become the invited user.
pub struct InvitationToken {
    /// The invited user.
    pub user: Handle,
    /// The cluster to which the user is invited.
    pub cluster: ClusterId,
    /// PEM certificates of the authorities that sign the certificates of the nodes' client ports.
    pub ca: String,
    /// The addresses of the nodes' client ports, as `host:port`.
    pub nodes: Vec<String>,
    /// The private key with which the invited user signs the acceptance.
    pub key: SigningKey,
}

impl fmt::Debug for InvitationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InvitationToken").field("user", &self.user).field("nodes", &self.nodes).finish_non_exhaustive()
    }
}

#[derive(Serialize, Deserialize)]
struct TokenFields {
    user: String,
    cluster: String,
    nodes: Vec<String>,
    ca: String,
    key: String,
}

impl Drop for TokenFields {
    fn drop(&mut self) {
        self.key.zeroize();
    }
}

impl InvitationToken {
    /// The beginning of every token's text.
    pub const PREFIX: &'static str = "unibus-invitation-1.";

    /// Generates a token with a new key. `fill` must be a cryptographically secure random source.
    pub fn generate(
        user: Handle,
        cluster: ClusterId,
        ca: String,
        nodes: Vec<String>,
        fill: impl FnOnce(&mut [u8]),
    ) -> Self {
        let mut secret = Zeroizing::new([0; 32]);
        fill(&mut *secret);
        Self { user, cluster, ca, nodes, key: SigningKey::from_bytes(&secret) }
    }

    /// Encodes the token as a single word that needs no quotes in a shell.
    pub fn to_text(&self) -> Zeroizing<String> {
        let fields = TokenFields {
            user: self.user.to_string(),
            cluster: self.cluster.to_string(),
            nodes: self.nodes.clone(),
            ca: self.ca.clone(),
            key: hex::encode(self.key.as_bytes()),
        };
        let json = Zeroizing::new(serde_json::to_vec(&fields).expect("strings always serialize"));
        let encoded = Zeroizing::new(URL_SAFE_NO_PAD.encode(&*json));
        Zeroizing::new(format!("{}{}.", Self::PREFIX, *encoded))
    }

    /// Finds a token in a text. A mail program may have wrapped or quoted it, and put other text around it. The error
    /// contains nothing of the text.
    pub fn parse(text: &str) -> Result<Self, String> {
        let joined: Zeroizing<String> =
            Zeroizing::new(text.chars().filter(|c| !c.is_whitespace() && *c != '>').collect());
        let Some((_, rest)) = joined.split_once(Self::PREFIX) else {
            return Err(format!("found no invitation token, expected a text that begins with {:?}", Self::PREFIX));
        };
        let token = rest.split('.').next().and_then(Self::decode);
        token.ok_or_else(|| "the invitation token is incomplete or was changed".into())
    }

    fn decode(encoded: &str) -> Option<Self> {
        let json = Zeroizing::new(URL_SAFE_NO_PAD.decode(encoded).ok()?);
        let fields: TokenFields = serde_json::from_slice(&json).ok()?;
        let mut secret = Zeroizing::new([0; 32]);
        hex::decode_to_slice(&fields.key, &mut *secret).ok()?;
        Some(Self {
            user: fields.user.parse().ok()?,
            cluster: fields.cluster.parse().ok()?,
            ca: fields.ca.clone(),
            nodes: Some(fields.nodes.clone()).filter(|nodes| !nodes.is_empty())?,
            key: SigningKey::from_bytes(&secret),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_survives_a_mail_and_is_never_shown() {
        let nodes = vec!["n1:7400".into()];
        let token = InvitationToken::generate("bob".parse().unwrap(), ClusterId([7; 16]), "CA".into(), nodes, |it| {
            it.fill(0xc5)
        });
        let text = token.to_text();
        let (first, second) = text.split_at(60);
        for form in [text.to_string(), format!("\u{feff}Hello Bob,\r\n> {first}\r\n> {second}\r\nAlice")] {
            assert_eq!(InvitationToken::parse(&form).unwrap().to_text(), text);
        }
        assert!(!format!("{token:?}").contains("c5"));
        assert_eq!(InvitationToken::parse(first).unwrap_err(), "the invitation token is incomplete or was changed");
        assert!(InvitationToken::parse(second).unwrap_err().starts_with("found no invitation token"));
    }
}
