//! Keeps the library loaded until its process ends.

fn main() {
    // Node unloads an addon when a worker thread ends, while the threads of an engine may still be ending.
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") {
        println!("cargo::rustc-link-arg-cdylib=-Wl,-z,nodelete");
    }
    println!("cargo::rerun-if-changed=build.rs");
}
