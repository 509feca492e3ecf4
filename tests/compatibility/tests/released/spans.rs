//! Builds a program that nests the futures of Tenure deeply: `cargo xtask verify spans`.

use tenure_compatibility::{cargo_in, new_package, output, repository, work_folder};

/// `cargo check` is not enough, because the compiler reaches its limit when it lays out a future.
#[test]
fn transaction_lock_below_five_spans_compiles_with_the_default_recursion_limit() {
    let folder = work_folder().join("spans");
    let dependencies = format!(
        r#"
mysql_async = {{ version = "0.37", default-features = false }}
tenure = {{ path = {:?}, features = ["mysql"] }}
tokio = {{ version = "1", features = ["macros", "rt-multi-thread"] }}
tracing = "0.1"
"#,
        repository()
    );
    let main = include_str!("../../programs/spans.rs");
    new_package(&folder, &dependencies, main);
    output(cargo_in(&folder).arg("build"));
}
