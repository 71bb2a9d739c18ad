//! An identity: a user's key and one of the user's devices.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use curve25519_dalek::montgomery::MontgomeryPoint;
use ed25519_dalek::{SigningKey, VerifyingKey};
use prost::Message;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::head::KnownHead;
use super::{
    FileError, PublicCard, Root, parse_json_file, read_text_file, replace_private_file, sealed, to_json, write_new_file,
};
use unibus_proto::ended::EndedKeys;
use unibus_proto::id::{ClusterId, DeviceId, Handle};
use unibus_proto::run::hash_parts;
use unibus_proto::signed::sha256;
use unibus_proto::v1::{ActorProof, DeviceBundle, DeviceKind, DeviceList, DeviceName, Signed};

const FORMAT: &str = "unibus.identity.v1";
const GUEST_SECRET_PREFIX: &[u8] = b"unibus/guest/v1";

/// A user's key and one of the user's devices.
///
/// The user key signs devices; a device that was added for another machine does not have it.
/// The device key signs tokens and documents; the Curve25519 key is that of the device's Olm account.
#[derive(Clone)]
pub struct Identity {
    /// The user's name.
    pub handle: Handle,
    /// The public half of the user's key.
    pub user_key: VerifyingKey,
    /// The device's private key, which signs sign-in tokens and roster events.
    pub device_key: SigningKey,
    /// Whether the device belongs to a person, a service or an agent.
    pub kind: DeviceKind,
    /// The user who is responsible for the device; only agents have one.
    pub owner: Option<Handle>,
    /// Time of the device's creation, milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// End of the device's validity, milliseconds since the Unix epoch; 0 = never.
    pub expires_ms: u64,
    curve25519_secret: Zeroizing<[u8; 32]>,
    proof: Proof,
    root: Option<Root>,
    access_head: Option<KnownHead>,
    ended_keys: EndedKeys,
    /// The guest secret, if it comes from another device.
    pub(super) inherited_guest_secret: Option<Zeroizing<[u8; 32]>>,
}

/// The proof that a device belongs to its user.
#[derive(Clone)]
enum Proof {
    /// The user's private key, with which this device can certify its own public keys for any cluster.
    Key(SigningKey),
    /// The device's public keys, signed with the user key on another machine. The signature is valid for one cluster
    /// only.
    Bundle(Signed),
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("handle", &self.handle)
            .field("device", &self.device_id())
            .finish_non_exhaustive()
    }
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    format: String,
    handle: String,
    device_kind: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    owner: Option<String>,
    created_ms: u64,
    #[serde(default, skip_serializing_if = "is_zero")]
    expires_ms: u64,
    /// The user's private key. A device without it has `public_user_key` and `bundle` instead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    user_key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    public_user_key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bundle: Option<String>,
    device_key: String,
    curve25519_key: String,
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde asks so")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Drop for IdentityFile {
    fn drop(&mut self) {
        self.user_key.zeroize();
        self.device_key.zeroize();
        self.curve25519_key.zeroize();
    }
}

/// Returns whether a text looks like an identity file, sealed or not.
pub(super) fn is_identity(text: &str) -> bool {
    text.contains(FORMAT) || sealed::is_sealed(text)
}

/// Generates a 32-byte secret. `fill` must be a cryptographically secure random source.
fn random_secret(fill: &mut impl FnMut(&mut [u8])) -> Zeroizing<[u8; 32]> {
    let mut bytes = Zeroizing::new([0; 32]);
    fill(&mut *bytes);
    bytes
}

impl Identity {
    /// Generates a new user key and a first device. `fill` must be a cryptographically secure random source.
    pub fn generate(handle: Handle, kind: DeviceKind, now_ms: u64, mut fill: impl FnMut(&mut [u8])) -> Self {
        let user = SigningKey::from_bytes(&random_secret(&mut fill));
        Self::with_user_key(handle, user, kind, now_ms, fill)
    }

    /// Like [`generate`](Self::generate), for a user who has a key already.
    pub fn with_user_key(
        handle: Handle,
        user: SigningKey,
        kind: DeviceKind,
        now_ms: u64,
        mut fill: impl FnMut(&mut [u8]),
    ) -> Self {
        Self {
            handle,
            user_key: user.verifying_key(),
            device_key: SigningKey::from_bytes(&random_secret(&mut fill)),
            kind,
            owner: None,
            created_ms: now_ms,
            expires_ms: 0,
            curve25519_secret: random_secret(&mut fill),
            proof: Proof::Key(user),
            root: None,
            access_head: None,
            ended_keys: EndedKeys::default(),
            inherited_guest_secret: None,
        }
    }

    /// Creates another device of the same user, valid for one cluster. The new device does not get the user's private
    /// key. `describe` sets its kind and owner. Returns `None` if this device lacks the user's private key.
    pub fn add_device(
        &self,
        cluster: ClusterId,
        now_ms: u64,
        mut fill: impl FnMut(&mut [u8]),
        describe: impl FnOnce(&mut Self),
    ) -> Option<Self> {
        let proof = self.proof.clone();
        let (device_key, curve25519_secret) =
            (SigningKey::from_bytes(&random_secret(&mut fill)), random_secret(&mut fill));
        let mut device = Self { device_key, curve25519_secret, created_ms: now_ms, proof, ..self.clone() };
        describe(&mut device);
        device.user_signer()?;
        device.proof = Proof::Bundle(device.bundle(cluster));
        Some(device)
    }

    /// Returns the root of trust against which this identity's clients verify certificates. Without one, they adopt the
    /// cluster's root at their first use.
    pub fn root(&self) -> Option<Root> {
        self.root
    }

    /// Sets the root of trust. A credential bundle stores the root, but an identity file does not: see
    /// [`Root::save_beside`].
    #[must_use]
    pub fn with_root(self, root: Option<Root>) -> Self {
        Self { root, ..self }
    }

    /// Returns the head of the access log that was known when these credentials were made.
    #[doc(hidden)]
    pub fn access_head(&self) -> Option<KnownHead> {
        self.access_head
    }

    /// Sets the head of the access log. A credential bundle stores it, but an identity file does not: see
    /// [`KnownHead::save_beside`].
    #[doc(hidden)]
    #[must_use]
    pub fn with_access_head(self, access_head: Option<KnownHead>) -> Self {
        Self { access_head, ..self }
    }

    /// Returns the ended keys that a credential bundle of version 0.4 lists.
    #[doc(hidden)]
    pub fn ended_keys(&self) -> &EndedKeys {
        &self.ended_keys
    }

    /// Adds keys that have ended. No file stores them.
    #[doc(hidden)]
    #[must_use]
    pub fn with_ended_keys(mut self, ended: &EndedKeys) -> Self {
        self.ended_keys.merge(ended);
        self
    }

    /// Returns the secret from which this device derives its keys for ids and headers in rooms of which it is a guest.
    #[doc(hidden)]
    pub fn guest_secret(&self) -> Zeroizing<[u8; 32]> {
        let own = || Zeroizing::new(hash_parts(&[GUEST_SECRET_PREFIX, self.device_key.as_bytes()]));
        self.inherited_guest_secret.clone().unwrap_or_else(own)
    }

    /// Takes over the guest secret of `other`, so that the ids and ordering keys of both devices are equal. A credential
    /// bundle stores it, but an identity file does not.
    #[doc(hidden)]
    #[must_use]
    pub fn with_guest_secret_of(self, other: &Self) -> Self {
        Self { inherited_guest_secret: Some(other.guest_secret()), ..self }
    }

    /// Returns the user's private key, if this device has it.
    pub fn user_signer(&self) -> Option<&SigningKey> {
        match &self.proof {
            Proof::Key(key) => Some(key),
            Proof::Bundle(_) => None,
        }
    }

    /// Reads an identity file and the `.root` and `.access` files next to it. Fails if the identity is encrypted with a passphrase, or
    /// if other users may read it.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        Self::load_with(path, || None)
    }

    /// Like [`load`](Self::load), but calls `passphrase` if the file is encrypted.
    pub fn load_with(path: &Path, passphrase: impl FnOnce() -> Option<Zeroizing<String>>) -> Result<Self, FileError> {
        let identity = Self::parse(path, &read_text_file(path, true)?, passphrase)?;
        Ok(identity.with_root(Root::load_beside(path)?).with_access_head(KnownHead::load_beside(path)?))
    }

    /// Parses the text of an identity file, and calls `passphrase` if the text is encrypted. `path` is used only in
    /// error messages.
    pub fn parse(
        path: &Path,
        text: &str,
        passphrase: impl FnOnce() -> Option<Zeroizing<String>>,
    ) -> Result<Self, FileError> {
        let file: IdentityFile = if sealed::is_sealed(text) {
            let passphrase = passphrase().ok_or_else(|| FileError::Sealed { path: path.into() })?;
            parse_json_file(path, &sealed::decrypt_identity(path, text, &passphrase)?, FORMAT)?
        } else {
            parse_json_file(path, text, FORMAT)?
        };
        let malformed = |problem: String| FileError::Malformed { path: path.into(), problem };
        let handle = |text: &str| text.parse::<Handle>().map_err(|error| malformed(format!("{error}")));
        let key = |name: &str, text: &str| {
            let mut bytes = Zeroizing::new([0; 32]);
            hex::decode_to_slice(text, &mut *bytes)
                .map_err(|_| malformed(format!("{name} is not 64 hexadecimal digits")))?;
            Ok::<_, FileError>(bytes)
        };
        let (user_key, proof) = match (&file.user_key, &file.public_user_key, &file.bundle) {
            (Some(text), None, None) => {
                let user = SigningKey::from_bytes(&*key("user_key", text)?);
                (user.verifying_key(), Proof::Key(user))
            }
            (None, Some(public), Some(bundle)) => {
                let public = VerifyingKey::from_bytes(&*key("public_user_key", public)?);
                let bundle = hex::decode(bundle).ok().and_then(|bytes| Signed::decode(&*bytes).ok());
                let bundle = bundle.ok_or_else(|| malformed("bundle is not a signed bundle in hexadecimal".into()))?;
                (public.map_err(|_| malformed("public_user_key is not an Ed25519 key".into()))?, Proof::Bundle(bundle))
            }
            _ => return Err(malformed("expected either user_key, or public_user_key and bundle".into())),
        };
        Ok(Self {
            handle: handle(&file.handle)?,
            user_key,
            device_key: SigningKey::from_bytes(&*key("device_key", &file.device_key)?),
            kind: DeviceKind::from_str_name(&file.device_kind)
                .ok_or_else(|| malformed(format!("device_kind {:?} is not known", file.device_kind)))?,
            owner: file.owner.as_deref().map(handle).transpose()?,
            created_ms: file.created_ms,
            expires_ms: file.expires_ms,
            curve25519_secret: key("curve25519_key", &file.curve25519_key)?,
            proof,
            root: None,
            access_head: None,
            ended_keys: EndedKeys::default(),
            inherited_guest_secret: None,
        })
    }

    /// Writes the identity with mode 0600, fsynced; an existing file is never overwritten.
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        write_new_file(path, &self.to_text())
    }

    /// Replaces the identity's file atomically, and encrypts it if `passphrase` is given. `fill` must be a
    /// cryptographically secure random source.
    pub fn replace(&self, path: &Path, passphrase: Option<&str>, fill: impl FnMut(&mut [u8])) -> Result<(), FileError> {
        let mut text = self.to_text();
        if let Some(passphrase) = passphrase {
            text = Zeroizing::new(sealed::encrypt_identity(&text, &self.handle, passphrase, fill));
        }
        replace_private_file(path, &text)
    }

    pub(super) fn to_text(&self) -> Zeroizing<String> {
        let signer = self.user_signer();
        let bundle = match &self.proof {
            Proof::Key(_) => None,
            Proof::Bundle(bundle) => Some(hex::encode(bundle.encode_to_vec())),
        };
        let file = IdentityFile {
            format: FORMAT.into(),
            handle: self.handle.as_str().into(),
            device_kind: self.kind.as_str_name().into(),
            owner: self.owner.as_ref().map(Handle::to_string),
            created_ms: self.created_ms,
            expires_ms: self.expires_ms,
            user_key: signer.map(|key| hex::encode(key.as_bytes())),
            public_user_key: signer.is_none().then(|| hex::encode(self.user_key.as_bytes())),
            bundle,
            device_key: hex::encode(self.device_key.as_bytes()),
            curve25519_key: hex::encode(self.curve25519_secret.as_slice()),
        };
        Zeroizing::new(to_json(&file))
    }

    /// The device's id.
    pub fn device_id(&self) -> DeviceId {
        DeviceId::of_keys(self.device_key.verifying_key().as_bytes(), &self.curve25519_key())
    }

    /// Returns the user's handle and the device's id. Each call hashes the device's keys, so reuse the result for many
    /// messages.
    pub fn device_name(&self) -> DeviceName {
        DeviceName { user: self.handle.to_string(), device_id: self.device_id().to_bytes() }
    }

    /// Returns the device's private Curve25519 key, from which its Olm account is created.
    pub fn curve25519_secret(&self) -> &[u8; 32] {
        &self.curve25519_secret
    }

    /// The device's public Curve25519 key.
    pub fn curve25519_key(&self) -> [u8; 32] {
        MontgomeryPoint::mul_base_clamped(*self.curve25519_secret).to_bytes()
    }

    /// The public half of the identity, as `user add --key FILE` reads it.
    pub fn public_card(&self) -> PublicCard {
        PublicCard { handle: self.handle.clone(), user_key: self.user_key.to_bytes() }
    }

    /// Returns the device's public keys (its bundle), signed by the device and by the user key. Each call gives the
    /// same bytes. A device that lacks the user's private key has a valid bundle only for the cluster that it was added
    /// to.
    pub fn bundle(&self, cluster: ClusterId) -> Signed {
        let signer = match &self.proof {
            Proof::Key(signer) => signer,
            Proof::Bundle(bundle) => return bundle.clone(),
        };
        let bundle = DeviceBundle {
            user: self.handle.as_str().into(),
            user_key_fingerprint: Bytes::copy_from_slice(&sha256(self.user_key.as_bytes())),
            device_id: self.device_id().to_bytes(),
            ed25519_key: Bytes::copy_from_slice(self.device_key.verifying_key().as_bytes()),
            curve25519_key: Bytes::copy_from_slice(&self.curve25519_key()),
            kind: self.kind.into(),
            owner: self.owner.as_ref().map(Handle::to_string).unwrap_or_default(),
            algorithms: Vec::new(),
            created_ms: self.created_ms,
            expires_ms: self.expires_ms,
        };
        Signed::sign(cluster, &bundle, &[&self.device_key, signer])
    }

    /// Signs the user's first device list, which names only this device. Returns the list and the device's bundle, or
    /// `None` if this device lacks the user's private key.
    pub fn device_list(&self, cluster: ClusterId) -> Option<(Signed, Vec<Signed>)> {
        let (signer, bundle) = (self.user_signer()?, self.bundle(cluster));
        let list = DeviceList {
            user: self.handle.as_str().into(),
            version: 1,
            previous_hash: Bytes::new(),
            bundle_hashes: vec![Bytes::copy_from_slice(&bundle.payload_hash())],
            ended: Vec::new(),
        };
        Some((Signed::sign(cluster, &list, &[signer]), vec![bundle]))
    }

    /// Builds the proof that this device belongs to this user: the user's public key and the device's signed bundle.
    pub fn actor_proof(&self, cluster: ClusterId) -> ActorProof {
        ActorProof { user_key: Bytes::copy_from_slice(self.user_key.as_bytes()), bundle: Some(self.bundle(cluster)) }
    }
}
