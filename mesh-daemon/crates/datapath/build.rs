//! Builds the eBPF programs and puts them where `loader` embeds them from.

#[path = "../../../mesh-ebpf/recipe.rs"]
mod recipe;

fn main() -> anyhow::Result<()> {
    for source in ["mesh-common/src", "rust-toolchain.toml", "Cargo.toml"] {
        println!("cargo:rerun-if-changed=../../../{source}");
    }
    recipe::build("mesh-ebpf", "../../../mesh-ebpf")
}
