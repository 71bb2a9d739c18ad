//! The derivation of keys, which `docs/internals/keyrings.md` calls `KDF`.

use ring::hkdf;
use zeroize::Zeroizing;

const SALT: &[u8] = b"unibus/keyring/v1";

/// Derives 32 bytes from a secret `input` and the concatenated `info`, with HKDF-SHA256.
pub(crate) fn derive_secret(input: &[u8], info: &[&[u8]]) -> Zeroizing<[u8; 32]> {
    let mut output = Zeroizing::new([0; 32]);
    let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, SALT).extract(input);
    let filled = extracted.expand(info, hkdf::HKDF_SHA256).and_then(|okm| okm.fill(&mut output[..]));
    filled.expect("HKDF gives 32 bytes");
    output
}
