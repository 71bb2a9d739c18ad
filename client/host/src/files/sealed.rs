//! Encrypts (*seals*) identity files with a passphrase. Argon2id (RFC 9106) derives a key from the passphrase, and
//! ChaCha20-Poly1305 (RFC 8439) encrypts the file with that key.

use std::path::Path;

use argon2::{Algorithm, Argon2, Params, Version};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{FileError, parse_json_file, to_json};
use unibus_proto::id::Handle;

const FORMAT: &str = "unibus.sealed.v1";
/// The Argon2id parameters for new files: 64 MiB, three passes, four lanes. RFC 9106 recommends them as the second
/// option in section 4.
const DEFAULT_COST: Argon2Cost = Argon2Cost { memory_kib: 64 << 10, passes: 3, lanes: 4 };
/// Maximum Argon2id memory cost that a file may demand, in KiB. The limit keeps a crafted file from exhausting the
/// memory.
const MEMORY_KIB_MAX: u32 = 1 << 20;
const PASSES_MAX: u32 = 64;
const SALT_BYTES: usize = 16;

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Argon2Cost {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SealedFile {
    format: String,
    handle: String,
    argon2id: Argon2Cost,
    salt: String,
    sealed: String,
}

/// Returns whether `text` is an identity file that is encrypted with a passphrase.
pub(super) fn is_sealed(text: &str) -> bool {
    text.contains(FORMAT)
}

/// Encrypts the text of an identity file with a passphrase. `fill` must be a cryptographically secure random source.
pub(super) fn encrypt_identity(
    text: &str,
    handle: &Handle,
    passphrase: &str,
    mut fill: impl FnMut(&mut [u8]),
) -> String {
    let mut salt = [0; SALT_BYTES];
    fill(&mut salt);
    let key = derive_key(passphrase, &salt, DEFAULT_COST).expect("the cost is a valid one");
    let mut bytes = Zeroizing::new(text.as_bytes().to_vec());
    key.seal_in_place_append_tag(zero_nonce(), Aad::from(handle.as_str()), &mut *bytes)
        .expect("a file is short enough");
    to_json(&SealedFile {
        format: FORMAT.into(),
        handle: handle.to_string(),
        argon2id: DEFAULT_COST,
        salt: hex::encode(salt),
        sealed: hex::encode(&*bytes),
    })
}

/// Reads the user's handle from an encrypted identity file, which stores it in the clear.
pub(super) fn read_handle(path: &Path, text: &str) -> Result<Handle, FileError> {
    let file: SealedFile = parse_json_file(path, text, FORMAT)?;
    file.handle.parse().map_err(|error| FileError::Malformed { path: path.into(), problem: format!("{error}") })
}

/// Decrypts an encrypted identity file, and returns its text.
pub(super) fn decrypt_identity(path: &Path, text: &str, passphrase: &str) -> Result<Zeroizing<String>, FileError> {
    let opened = decrypt_with_exact_passphrase(path, text, passphrase);
    if !matches!(opened, Err(FileError::Passphrase { .. })) {
        return opened;
    }
    // The passphrase may have been read from a file together with a byte-order mark when the identity was encrypted.
    let marked = Zeroizing::new(format!("\u{feff}{passphrase}"));
    decrypt_with_exact_passphrase(path, text, &marked)
}

fn decrypt_with_exact_passphrase(path: &Path, text: &str, passphrase: &str) -> Result<Zeroizing<String>, FileError> {
    let file: SealedFile = parse_json_file(path, text, FORMAT)?;
    let malformed = |problem: &str| FileError::Malformed { path: path.into(), problem: problem.into() };
    let salt = hex::decode(&file.salt).map_err(|_| malformed("salt is not hexadecimal"))?;
    let mut bytes = Zeroizing::new(hex::decode(&file.sealed).map_err(|_| malformed("sealed is not hexadecimal"))?);
    let key = derive_key(passphrase, &salt, file.argon2id)
        .ok_or_else(|| malformed("argon2id: the cost parameters are out of bounds"))?;
    let opened = key.open_in_place(zero_nonce(), Aad::from(&file.handle), &mut bytes);
    let opened = opened.map_err(|_| FileError::Passphrase { path: path.into() })?;
    String::from_utf8(opened.to_vec()).map(Zeroizing::new).map_err(|_| malformed("the decrypted content is not text"))
}

/// Returns the all-zero nonce. A fixed nonce is safe, because each file has a new salt, and therefore a key of its own.
fn zero_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

fn derive_key(
    passphrase: &str,
    salt: &[u8],
    Argon2Cost { memory_kib, passes, lanes }: Argon2Cost,
) -> Option<LessSafeKey> {
    if memory_kib > MEMORY_KIB_MAX || passes > PASSES_MAX {
        return None;
    }
    let mut key = Zeroizing::new([0; 32]);
    let params = Params::new(memory_kib, passes, lanes, Some(key.len())).ok()?;
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    argon2.hash_password_into(passphrase.as_bytes(), salt, &mut *key).ok()?;
    Some(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &*key).ok()?))
}
