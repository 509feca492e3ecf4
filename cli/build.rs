//! Stops a build for another system than Unix with one clear error.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_UNIX").is_none() {
        println!(
            "cargo::error=the command `tenure` needs Unix, but the library does not: \
             try `cargo run --example 01_first_lock`"
        );
    }
}
