//! Builds the kernel programs and puts them where `datapath::loader` embeds them from, and the code of
//! the wire between nodes from its description. Also builds the gate, which `runtime::docker` embeds.

#[path = "../mesh-ebpf/recipe.rs"]
mod recipe;

use anyhow::Context as _;

fn main() -> anyhow::Result<()> {
    build_wire()?;
    build_gate()?;
    for source in ["../mesh-common/src", "../rust-toolchain.toml", "../Cargo.toml"] {
        println!("cargo:rerun-if-changed={source}");
    }
    recipe::build("mesh-ebpf", "../mesh-ebpf")
}

/// The services of proto/mesh.proto. protox stands in for protoc, which a build should not need.
fn build_wire() -> anyhow::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    let descriptions = protox::compile(["mesh.proto"], ["proto"]).context("proto/mesh.proto")?;
    tonic_prost_build::configure()
        .build_transport(false)
        .bytes(".")
        .compile_fds(descriptions)
        .context("generating the code of proto/mesh.proto failed")
}

/// A static program of 2 KiB. cargo cannot build one program of a package with other settings than the rest.
fn build_gate() -> anyhow::Result<()> {
    println!("cargo:rerun-if-changed=gate");
    let variable = |name| std::env::var_os(name).with_context(|| format!("cargo names no {name}"));
    let mut rustc = std::process::Command::new(variable("RUSTC")?);
    rustc.args(["gate/main.rs", "--edition=2024", "--crate-name=gate", "-Dwarnings", "--target"]);
    rustc.arg(variable("TARGET")?).arg("--out-dir").arg(variable("OUT_DIR")?);
    rustc.args(["-Cpanic=abort", "-Copt-level=s", "-Clto", "-Cstrip=symbols", "-Crelocation-model=static"]);
    rustc.args(["-Clinker=rust-lld", "-Clinker-flavor=ld.lld", "-Clink-self-contained=no"]);
    anyhow::ensure!(rustc.status().context("starting rustc failed")?.success(), "building the gate failed");
    Ok(())
}
