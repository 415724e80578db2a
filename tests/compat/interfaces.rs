//! The interfaces for scripts and for other languages as lines of text: commands, flags, variables,
//! config keys, settings, metrics, RPCs and message fields. The generator of a release's list
//! compiles this file against that release.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

type Lines = BTreeSet<String>;

/// Lists the interfaces of the linked crates, of their `binary`, and of their source tree at `root`.
pub(crate) fn list(root: &Path, binary: &Path) -> Lines {
    let mut lines = Lines::new();
    add_command("catena", &catena::command(), &mut lines);
    add_config_keys(binary, &mut lines);
    let settings = catena_proto::settings::SETTINGS.iter();
    let page = std::fs::read_to_string(root.join("docs/reference/settings.md")).expect("the page");
    // A test build has further settings, which inject faults.
    let settings = settings.filter(|setting| page.contains(&format!("`{}`", setting.name)));
    lines.extend(settings.map(|setting| format!("setting {}", setting.name)));
    add_metrics(root, &mut lines);
    add_grpc(&mut lines);
    lines
}

fn add_command(path: &str, command: &clap::Command, lines: &mut Lines) {
    lines.insert(format!("command {path}"));
    for argument in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
        let aliases = argument.get_all_aliases().unwrap_or_default();
        let longs = argument.get_long().into_iter().chain(aliases);
        let aliases = argument.get_all_short_aliases().unwrap_or_default();
        let shorts = argument.get_short().into_iter().chain(aliases);
        let longs = longs.map(|long| format!("--{long}"));
        for flag in longs.chain(shorts.map(|short| format!("-{short}"))) {
            if !argument.get_action().takes_values() {
                lines.insert(format!("flag {path} {flag}"));
                continue;
            }
            lines.insert(format!("flag {path} {flag} VALUE"));
            for value in argument.get_possible_values() {
                let names = value.get_name_and_aliases();
                lines.extend(names.map(|name| format!("flag {path} {flag} {name}")));
            }
        }
        if let Some(variable) = argument.get_env() {
            lines.insert(format!("variable {path} {}", variable.display()));
        }
    }
    for sub in command.get_subcommands() {
        for name in sub.get_all_aliases().chain([sub.get_name()]) {
            add_command(&format!("{path} {name}"), sub, lines);
        }
    }
}

/// Adds the keys and aliases that each daemon lists when it meets an unknown key.
fn add_config_keys(binary: &Path, lines: &mut Lines) {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, "zzzzzz = 1\n").expect("a config");
    for daemon in ["node", "master"] {
        let mut serve = Command::new(binary);
        serve.env_clear().args(["serve", daemon, "--config"]);
        let error = serve.arg(file.path()).output().expect("it runs").stderr;
        let error = String::from_utf8_lossy(&error);
        let (_, keys) = error.split_once("expected one of").expect("a list of keys");
        let keys = keys.lines().next().unwrap_or_default().split('`');
        let keys = keys.skip(1).step_by(2);
        lines.extend(keys.map(|key| format!("key {daemon} {key}")));
    }
}

/// Adds the metrics of the reference page, which `tests/manual` compares with a running cluster.
fn add_metrics(root: &Path, lines: &mut Lines) {
    let page = std::fs::read_to_string(root.join("docs/reference/metrics.md"));
    for row in page.expect("the page").replace('`', "").lines() {
        if let ["", name, kind, labels, ..] = row.split('|').map(str::trim).collect::<Vec<_>>()[..]
            && name.starts_with("catena_")
        {
            lines.insert(format!("metric {name} {kind}"));
            let labels = labels.split(", ").filter(|label| !label.is_empty());
            lines.extend(labels.map(|label| format!("metric {name} label {label}")));
        }
    }
}

fn add_grpc(lines: &mut Lines) {
    let files = FileDescriptorSet::decode(catena_proto::wire::DESCRIPTORS);
    for file in files.expect("valid descriptors").file {
        let package = file.package();
        for service in &file.service {
            for method in &service.method {
                let stream = |streams| if streams { "stream " } else { "" };
                lines.insert(format!(
                    "rpc {package}.{}/{} ({}{}) ({}{})",
                    service.name(),
                    method.name(),
                    stream(method.client_streaming()),
                    method.input_type(),
                    stream(method.server_streaming()),
                    method.output_type(),
                ));
            }
        }
        add_types(package, &file.message_type, &file.enum_type, lines);
    }
}

fn add_types(
    scope: &str,
    messages: &[DescriptorProto],
    enums: &[EnumDescriptorProto],
    lines: &mut Lines,
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        for field in &message.field {
            let kind = match field.type_name() {
                "" => format!("{:?}", field.r#type()),
                named => named.to_owned(),
            };
            let (field, number, label) = (field.name(), field.number(), field.label());
            lines.insert(format!("field {name}.{field} = {number} {label:?} {kind}"));
        }
        add_types(&name, &message.nested_type, &message.enum_type, lines);
    }
    for values in enums {
        let name = values.name();
        for value in &values.value {
            let (value, number) = (value.name(), value.number());
            lines.insert(format!("enum {scope}.{name}.{value} = {number}"));
        }
    }
}

#[test]
fn every_released_interface_still_exists() {
    let (root, binary) = (env!("CARGO_MANIFEST_DIR"), env!("CARGO_BIN_EXE_catena"));
    let current = list(root.as_ref(), binary.as_ref());
    let lists = [
        include_str!("api/release_0_3/interfaces.txt"),
        include_str!("api/release_0_4/interfaces.txt"),
        include_str!("api/release_0_5/interfaces.txt"),
    ];
    let released = lists.into_iter().flat_map(str::lines);
    let missing: Vec<_> = released.filter(|line| !current.contains(*line)).collect();
    assert!(missing.is_empty(), "keep these, or an alias: {missing:#?}");
}
