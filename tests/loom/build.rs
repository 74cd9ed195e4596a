//! Sets `cfg(loom)` for this crate alone. In `RUSTFLAGS` it would rebuild every dependency.

fn main() {
    println!("cargo::rustc-cfg=loom");
    println!("cargo::rerun-if-changed=build.rs");
}
