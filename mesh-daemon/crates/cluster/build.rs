//! Generates the code of the services in proto/mesh.proto.

use anyhow::Context as _;

/// protox stands in for protoc, which a build should not need.
fn main() -> anyhow::Result<()> {
    println!("cargo:rerun-if-changed=proto");
    let descriptions = protox::compile(["mesh.proto"], ["proto"]).context("proto/mesh.proto")?;
    tonic_prost_build::configure()
        .build_transport(false)
        .bytes(".")
        .compile_fds(descriptions)
        .context("generating the code of proto/mesh.proto failed")
}
