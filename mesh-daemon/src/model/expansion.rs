//! Which parts of a task are templates, and what they may look up. Nodes expand them to run a task, and the API to refuse a
//! spec that no node could run.

use super::container::{ContainerSpec, FileTarget};
use super::payload::{Payload, PayloadId};
use super::template::{NO_LOOKUP, TemplateContext, fill};

/// Expands the host name, the environment and the mounts.
pub(crate) fn expand_spec(spec: &mut ContainerSpec, facts: &TemplateContext) -> Result<(), String> {
    let mut texts = vec![&mut spec.hostname];
    texts.extend(&mut spec.env);
    for mount in &mut spec.mounts {
        texts.extend([&mut mount.source, &mut mount.target]);
        if let Some(volume) = &mut mount.volume {
            texts.extend(volume.labels.values_mut().chain(volume.driver_options.values_mut()));
        }
    }
    for text in texts {
        *text = fill(text, facts, NO_LOOKUP)?;
    }
    Ok(())
}

/// Expands a secret or config of the expanded `spec`. `data_of` finds the others that it refers to.
pub(crate) fn expand_payload<'a>(
    template: &Payload,
    spec: &ContainerSpec,
    facts: &TemplateContext,
    data_of: impl Fn(PayloadId) -> Option<&'a Payload>,
) -> Result<Payload, String> {
    let lookup = |function: &str, name: &str| {
        if function == "env" {
            let value = |variable: &String| Some(variable.strip_prefix(name)?.strip_prefix('=')?.to_owned());
            return Ok(spec.env.iter().find_map(value).unwrap_or_default());
        }
        let data = at_target(spec, function, name).and_then(&data_of);
        let data = data.ok_or_else(|| format!("the task has no {function} with the target \"{name}\""))?;
        text_of(data).map(str::to_owned)
    };
    Ok(Payload(fill(text_of(template)?, facts, &lookup)?.into_bytes()))
}

/// The `secret` or `config` whose file has this name.
fn at_target(spec: &ContainerSpec, kind: &str, name: &str) -> Option<PayloadId> {
    let is_it = |file: &FileTarget| file.name == name;
    if kind == "secret" {
        return spec.secrets.iter().find(|it| is_it(&it.file)).map(|it| PayloadId::Secret(it.secret_id));
    }
    spec.configs.iter().find(|it| it.file.as_ref().is_some_and(is_it)).map(|it| PayloadId::Config(it.config_id))
}

fn text_of(data: &Payload) -> Result<&str, String> {
    std::str::from_utf8(&data.0).map_err(|error| error.to_string())
}
