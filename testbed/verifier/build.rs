//! Links a freestanding PVH kernel.

fn main() {
    println!("cargo::rerun-if-changed=link.ld");
    let script = concat!("-T", env!("CARGO_MANIFEST_DIR"), "/link.ld");
    for argument in ["-nostartfiles", "-nostdlib", "-Wl,--build-id=none", script] {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
}
