//! meshctl for a machine that is not a node.

fn main() -> std::process::ExitCode {
    mesh_cli::exit("meshctl", mesh_cli::main::<mesh_cli::RemoteDiagnostics>())
}
