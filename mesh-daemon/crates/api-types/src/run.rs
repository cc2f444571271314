//! The containers of `meshctl run`. A mesh extension.

use super::wire;

wire! {
    /// What the container has in place of its service's settings. An empty field changes nothing.
    RunRequest {
        command "Cmd"?: Vec<String>,
        entrypoint "Entrypoint"?: String,
        env "Env"?: Vec<String>,
        user "User"?: String,
        working_dir "WorkingDir"?: String,
        tty "Tty"?: bool,
        open_stdin "OpenStdin"?: bool,
        has_read_only_volumes "ReadOnlyVolumes"?: bool,
    }
    /// `ContainerID` is empty until the container can be started. `Error` says why it never can.
    Run {
        id "ID": String,
        node "Node": String,
        container_id "ContainerID"?: String,
        error "Error"?: String,
    }
}
