//! Tells the crate how far it is optimised, which `cfg!` cannot.

fn main() {
    let suffix = match std::env::var("OPT_LEVEL").as_deref() {
        Ok("0") => "+debug",
        Ok("1") => "+try",
        _ => "",
    };
    println!("cargo::rustc-env=UNIBUS_BUILD_SUFFIX={suffix}");
    println!("cargo::rerun-if-changed=build.rs");
}
