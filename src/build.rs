//! The build script of `kat`: links the allocator's settings into the program.

/// jemalloc reads the symbol `malloc_conf`, which Rust can define only with `unsafe`.
fn main() {
    const SOURCE: &str = "src/malloc_conf.c";
    println!("cargo::rerun-if-changed={SOURCE}");
    #[cfg(feature = "program")]
    for object in cc::Build::new().file(SOURCE).cargo_metadata(false).compile_intermediates() {
        println!("cargo::rustc-link-arg-bins={}", object.display());
    }
}
