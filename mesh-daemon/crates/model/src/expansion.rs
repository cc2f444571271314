//! Which parts of a task are templates, and what they may look up. Nodes expand them to run a task, and the API to refuse a
//! spec that no node could run.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::container::{ContainerSpec, clean_path};
use super::payload::{Payload, PayloadId};
use super::template::{Lookup, TemplateContext, fill};

/// Expands the host name, the environment and the mounts, and resolves `..` in their targets.
pub fn expand_spec(spec: &mut ContainerSpec, facts: &TemplateContext) -> Result<(), String> {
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
pub fn expand_payload<'a>(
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
        Ok(text_of(data))
    });
    fill(&text_of(template), facts, Some(&lookup)).map(|text| payload_of(&text))
}

/// Go's templates pass any bytes, and the library's only UTF-8. Others travel as this character of private use plus the byte.
const RAW_BYTES: u32 = 0x10_fe00;

fn raw_byte(character: char) -> Option<u8> {
    u8::try_from(u32::from(character).wrapping_sub(RAW_BYTES)).ok()
}

fn text_of(data: &Payload) -> String {
    fn raw(bytes: &[u8]) -> impl Iterator<Item = char> {
        bytes.iter().filter_map(|byte| char::from_u32(RAW_BYTES + u32::from(*byte)))
    }
    let mut text = String::with_capacity(data.0.len());
    for chunk in data.0.utf8_chunks() {
        for character in chunk.valid().chars() {
            match raw_byte(character) {
                Some(_) => text.extend(raw(character.to_string().as_bytes())),
                None => text.push(character),
            }
        }
        text.extend(raw(chunk.invalid()));
    }
    text
}

fn payload_of(text: &str) -> Payload {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match raw_byte(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    Payload(bytes)
}

#[test]
fn a_template_keeps_bytes_that_are_not_utf8() {
    let task = super::task::Task::new(super::id::TaskId::from_u128(1), None, Default::default());
    let facts = TemplateContext::new(&task, &Default::default());
    let around =
        |middle: &str| Payload([b"f\xfcr \xff", "ü\u{10fe41}".as_bytes(), middle.as_bytes(), b"\xc3"].concat());
    let expanded = expand_payload(&around("{{print 1}}"), &ContainerSpec::default(), &facts, |_| None);
    assert_eq!(expanded, Ok(around("1")));
}
