//! Runs additional processes in an engine's container.

use bollard::exec::{StartExecOptions, StartExecResults};
use bollard::models::ExecConfig;
use bollard::query_parameters::ResizeExecOptions;
use futures_util::StreamExt as _;
use tokio::sync::mpsc;

use super::{DockerRuntime, POLL_INTERVAL, from_engine, of};
use crate::{ContainerId, Exec, ExecSession, RuntimeError, Size};

impl DockerRuntime {
    pub(super) async fn session(&self, id: &ContainerId, exec: Exec) -> Result<ExecSession, RuntimeError> {
        let filled = |text: String| Some(text).filter(|text| !text.is_empty());
        let config = ExecConfig {
            attach_stdin: Some(exec.stdin),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            tty: Some(exec.tty.is_some()),
            // Engines before API 1.42 ignore this, so the TTY is also resized after the start.
            console_size: exec.tty.map(|size| vec![usize::from(size.rows), usize::from(size.columns)]),
            env: Some(exec.env),
            cmd: Some(exec.command),
            user: filled(exec.user),
            working_dir: filled(exec.dir),
            ..ExecConfig::default()
        };
        let error = |error| of(id, "exec", error);
        let made = self.docker.create_exec(&id.0, config).await.map_err(error)?.id;
        let options = StartExecOptions { tty: exec.tty.is_some(), ..StartExecOptions::default() };
        let begun = self.docker.start_exec(&made, Some(options)).await.map_err(error)?;
        let StartExecResults::Attached { output, input } = begun else {
            return Err(RuntimeError::Unsupported { what: "a detached exec", runtime: "docker" });
        };
        if let Some(size) = exec.tty {
            // Fails if the process has already exited.
            let _ = self.docker.resize_exec(&made, window(size)).await;
        }
        let (resize, mut sizes) = mpsc::channel::<Size>(8);
        let (docker, of_container) = (self.docker.clone(), id.clone());
        let exit = Box::pin(async move {
            let mut open = true;
            loop {
                let response = docker.inspect_exec(&made).await.map_err(|error| of(&of_container, "exec", error))?;
                if response.running != Some(true)
                    && let Some(code) = response.exit_code
                {
                    return Ok(i32::try_from(code).unwrap_or(255));
                }
                tokio::select! {
                    size = sizes.recv(), if open => match size {
                        Some(size) => drop(docker.resize_exec(&made, window(size)).await),
                        None => open = false,
                    },
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
            }
        });
        let output = output.map(|chunk| chunk.map(from_engine::output).map_err(std::io::Error::other)).boxed();
        Ok(ExecSession { input: exec.stdin.then_some(input), output, resize, exit })
    }
}

fn window(size: Size) -> ResizeExecOptions {
    ResizeExecOptions { h: i32::from(size.rows), w: i32::from(size.columns) }
}
