//! Seeded randomness for libraries that ask the operating system.
//!
//! vodozemac makes its keys with the thread's generator of `rand`, and offers no way to pass another one. That generator
//! seeds itself through the C library's `getrandom`. So this program defines the function itself: on the thread of a
//! simulation it answers from the seed, and on every other thread it asks the kernel.

#![expect(clippy::disallowed_methods, reason = "this is where the thread's generator gets its seed")]

use std::cell::RefCell;
use std::ffi::{c_uint, c_void};
use std::hash::RandomState;

use super::random::Random;

thread_local! {
    static STREAM: RefCell<Option<Random>> = const { RefCell::new(None) };
}

/// While this lives, the keys that are made on its thread follow from a seed.
pub struct SeededEntropy(());

impl SeededEntropy {
    /// Begins to draw from a seed.
    pub fn new(seed: u64) -> Self {
        draw_from(Some(Random::stream(seed, "entropy", 0)));
        Self(())
    }
}

impl Drop for SeededEntropy {
    fn drop(&mut self) {
        draw_from(None);
    }
}

fn draw_from(stream: Option<Random>) {
    // Both draw bytes when a thread first uses them, which must not shift the stream of that thread's first run.
    let mut generator = rand::rng();
    let _ = RandomState::new();
    STREAM.set(stream);
    generator.reseed().expect("the kernel has random bytes");
}

/// # Safety
///
/// As for getrandom(2): `length` bytes at `buffer` must be writable.
#[allow(unsafe_code)]
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    STREAM.with_borrow_mut(|stream| match stream {
        Some(stream) => {
            for offset in 0..length {
                // SAFETY: the offset is below `length`.
                unsafe { buffer.cast::<u8>().add(offset).write(stream.next_u64() as u8) };
            }
            length as isize
        }
        // SAFETY: the system call expects the same of its arguments as this function.
        None => unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) as isize },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// More than the 64 KiB after which the generator seeds itself again.
    fn draw() -> Vec<u64> {
        (0..10_000).map(|_| rand::random()).collect()
    }

    fn draw_with(seed: u64) -> (Vec<u64>, Vec<u64>) {
        let seeded = SeededEntropy::new(seed);
        let during = draw();
        drop(seeded);
        (during, draw())
    }

    #[test]
    fn the_threads_generator_follows_the_seed_only_during_a_run() {
        let first = draw_with(1);
        let second = draw_with(1);
        let other = draw_with(2);
        assert!(first.0 == second.0 && first.0 != other.0);
        assert_ne!(first.1[0], second.1[0]);
    }
}
