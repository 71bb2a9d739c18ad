//! The version that programs print and nodes report.

/// The version of this build. It ends in `+try` or `+debug` if the build is not fully optimised.
pub const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), env!("UNIBUS_BUILD_SUFFIX"));

/// Returns whether `version` belongs to an unoptimised build, which is too slow for benchmarks and real clusters.
pub fn is_unoptimised(version: &str) -> bool {
    version.ends_with("+try") || version.ends_with("+debug")
}

/// The text of `--version` after the program's name. `UNIBUS_VERSION`, if set during the build, replaces it.
pub fn with_commit(commit: &str) -> String {
    option_env!("UNIBUS_VERSION").map_or_else(|| format!("{VERSION} ({commit})"), str::to_owned)
}
