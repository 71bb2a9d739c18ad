//! Randomness from the operating system.

use ring::rand::{SecureRandom, SystemRandom};

/// Fills `bytes` from the operating system's cryptographically secure random source.
pub fn fill(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the operating system has randomness");
}

/// Returns a random identifier of 16 hexadecimal digits.
pub fn random_hex_id() -> String {
    let mut bytes = [0; 8];
    fill(&mut bytes);
    hex::encode(bytes)
}
