//! Passes the optimisation level to the crate as a version suffix, because `cfg!` cannot test that level.

fn main() {
    let is_debug = std::env::var_os("CARGO_CFG_DEBUG_ASSERTIONS").is_some();
    let suffix = match std::env::var("OPT_LEVEL").as_deref() {
        Ok("0" | "1") if is_debug => "+debug",
        Ok("0" | "1") => "+try",
        _ => "",
    };
    println!("cargo::rustc-env=UNIBUS_BUILD_SUFFIX={suffix}");
    println!("cargo::rerun-if-changed=build.rs");
}
