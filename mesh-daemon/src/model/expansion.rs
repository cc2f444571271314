//! Which parts of a task are templates, and what they may look up. Nodes expand them to run a task, and the API to refuse a
//! spec that no node could run.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::container::{ContainerSpec, clean_path};
use super::payload::{Payload, PayloadId};
use super::template::{Lookup, TemplateContext, fill};

/// Expands the host name, the environment and the mounts, and resolves `..` in their targets.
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
        *text = fill(text, facts, None)?;
    }
    for mount in spec.mounts.iter_mut().filter(|mount| mount.target.contains("..")) {
        mount.target = clean_path(Path::new(&mount.target));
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
    let secrets = spec.secrets.iter().map(|it| ("secret", Some(&it.file), PayloadId::Secret(it.secret_id)));
    let configs = spec.configs.iter().map(|it| ("config", it.file.as_ref(), PayloadId::Config(it.config_id)));
    let files = secrets
        .chain(configs)
        .filter_map(|(kind, file, id)| Some((format!("{kind} {}", file?.name), data_of(id)?.clone())));
    let (files, env) = (files.collect::<BTreeMap<_, _>>(), spec.env.clone());
    let lookup: Lookup = Arc::new(move |function, name| {
        if function == "env" {
            let value = |variable: &String| Some(variable.strip_prefix(name)?.strip_prefix('=')?.to_owned());
            return Ok(env.iter().find_map(value).unwrap_or_default());
        }
        let data = files.get(&format!("{function} {name}"));
        let data = data.ok_or_else(|| format!("the task has no {function} with the target \"{name}\""))?;
        text_of(data).map(str::to_owned)
    });
    Ok(Payload(fill(text_of(template)?, facts, Some(&lookup))?.into_bytes()))
}

fn text_of(data: &Payload) -> Result<&str, String> {
    std::str::from_utf8(&data.0).map_err(|error| error.to_string())
}
