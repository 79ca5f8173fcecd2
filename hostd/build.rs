//! Sets the linker options of the optimised daemon.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("OPT_LEVEL").is_ok_and(|level| level != "0") {
        // Many instances of generic functions compile to the same machine code.
        println!("cargo::rustc-link-arg-bins=-Wl,--icf=all");
        // The host keeps its whole root file system in memory. Needs glibc 2.36, as in Debian 12.
        println!("cargo::rustc-link-arg-bins=-Wl,-z,pack-relative-relocs");
    }
}
