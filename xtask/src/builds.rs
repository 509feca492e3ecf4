//! The sets of packages and features that are built together. Commands that use the same set share
//! one build.

/// What `cargo xtask test` builds. The packages and features are named one by one, so that a new
/// store does not make it slower.
pub(crate) const QUICK: &str = "-p tenure -p tenure-core -p tenure-client -p tenure-tokio -p tenure-smol -p tenure-blocking -p tenure-embassy \
    -p tenure-sqlite -p tenure-swap -p tenure-cli -p tenure-http -p tenure-sim -p tenure-torture -p tenure-conformance -p tenure-support -p tenure-system -p tenure-event-loops -p xtask \
    -p tenure-macro-tests --features tenure/smol,tenure/blocking,tenure/sqlite,tenure/macros,tenure/serde,tenure/calendar,tenure/tls,tenure/tracing,tenure/opentelemetry,tenure/metrics,\
    tenure-tokio/tls,tenure-smol/tls,tenure-blocking/tls,tenure-embassy/net,tenure-sim/turmoil,tenure-torture/cells";

/// What `cargo xtask verify` builds, and CI for all its tests.
pub(crate) const FULL: &str = "--workspace --exclude tenure-bench --all-features";

/// Everything. It is only checked, not built.
pub(crate) const ALL: &str = "--workspace --all-features";

/// Makes Cargo optimize the core, the client, the simulator and the checker, but no test and no
/// dependency.
pub(crate) const OPTIMIZED: &str = r#"--config build.rustc-workspace-wrapper="xtask/optimize""#;

/// Makes Cargo fail if it, the compiler, clippy or rustdoc warns about one of our packages.
pub(crate) const NO_WARNINGS: (&str, &str) = ("CARGO_BUILD_WARNINGS", "deny");

/// Returns the filter with which nextest selects the packages of [`QUICK`] from any build.
pub(crate) fn quick_packages() -> String {
    let names = QUICK
        .split("-p ")
        .filter_map(|rest| rest.split_whitespace().next());
    format!("package(/^({})$/)", Vec::from_iter(names).join("|"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn the_quick_tests_build_no_driver_for_sql_server_or_oracle() {
        let mut tree = Command::new("cargo");
        tree.args(["tree", "--prefix=none"]).args(QUICK.split(' '));
        let tree = String::from_utf8(tree.output().unwrap().stdout).unwrap();
        let contains = |package| tree.lines().any(|line| line.starts_with(package));
        assert!(contains("tokio-postgres "), "{tree}");
        for package in ["tiberius ", "oracledb ", "tonic ", "kube-client "] {
            assert!(!contains(package), "{package}");
        }
    }
}
